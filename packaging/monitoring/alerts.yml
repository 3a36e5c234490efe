# Alert rules for Prometheus. Scrape port 8008 of every member, with the job name "understudy".
# Every node reports on the whole cluster, so these rules also fire when the active node is gone.
groups:
  - name: understudy
    rules:
      - alert: UnderstudyNoData
        expr: absent(understudy_info) or (up{job="understudy"} == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: No metrics from understudy {{ $labels.instance }}
          description: Check the host, and 'systemctl status understudy-handler-runner understudy-monitor'.
      - alert: UnderstudyNoActiveNode
        expr: max by (cluster) (understudy_cluster_has_active) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.cluster }} is active
          description: "'understudy cluster status' says why."
      - alert: UnderstudyMemberDown
        expr: min by (cluster, member) (understudy_member_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} does not answer another member"
          description: Check the host and the network.
      - alert: UnderstudyUnprotected
        expr: max by (cluster) (understudy_alarm{kind="unprotected"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No standby of {{ $labels.cluster }} confirms commits
          description: Bring a standby back, or remove a manager that is gone and join a new one.
      - alert: UnderstudyCutOff
        expr: understudy_cut_off == 1 or understudy_consul_reachable == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is cut off from the majority, or from Consul"
          description: Check the network. Writes on this node may be at risk.
      - alert: UnderstudyLagging
        expr: understudy_replication_lag_seconds > 60 or understudy_files_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is more than a minute behind"
          description: See 'understudy cluster nodes list'.
      - alert: UnderstudyFailover
        expr: sum by (cluster) (increase(understudy_failover_duration_seconds_count[10m])) > 0
        labels: {severity: info}
        annotations:
          summary: The active node of {{ $labels.cluster }} has changed
          description: "'understudy cluster explain' says why."
      # Disks, certificates, clocks, the application, and all else that the rules above leave out.
      - alert: UnderstudyAlarm
        expr: max by (cluster, kind, member, severity) (understudy_alarm{kind!~"no-active|cut-off|no-consul|unprotected|offline"})
        for: 1m
        annotations:
          summary: Alarm {{ $labels.kind }} {{ $labels.member }}
          description: "'understudy doctor' says what to do."
