# For "promtool test rules". test/e2e runs it, and also runs the rules in a real Prometheus.
rule_files: [../monitoring/alerts.yml]
tests:
  - name: the active node is gone, and only a standby reports
    interval: 1m
    input_series:
      - {series: 'understudy_cluster_has_active{cluster="c",node="beta"}', values: 1 0 0 0}
      - {series: 'understudy_info{cluster="c",node="beta"}', values: 1x3}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="UnderstudyNoActiveNode"}', value: 1}]
  - name: no node reports
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="UnderstudyNoData"}', value: 1}]
