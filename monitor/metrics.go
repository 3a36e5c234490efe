package monitor

import (
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
	"golang.org/x/sync/semaphore"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/monitor/dashboard"
	"github.com/understudy-ha/understudy/node"
)

// metrics describes this node and its view of the cluster to Prometheus. Anybody may read them, so
// they hold no text from checks or files.
type metrics struct {
	labels prometheus.Labels
	state  atomic.Pointer[dashboard.State]
	steps  *prometheus.HistogramVec
	outage prometheus.Histogram

	started time.Time
	counted cluster.Epoch // the last change in the histograms
}

var timedSteps = []string{history.Elected, history.Locked, history.Promoted, history.Writable}

func newMetrics(host *node.Host) *metrics {
	m := &metrics{labels: prometheus.Labels{"cluster": host.Record.Info.ID, "node": host.Record.Node.Name}, started: time.Now()}
	histogram := func(name, help string) prometheus.HistogramOpts {
		return prometheus.HistogramOpts{Namespace: "understudy", Name: name, Help: help, ConstLabels: m.labels,
			Buckets: []float64{.025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60}}
	}
	m.steps = prometheus.NewHistogramVec(histogram("failover_step_duration_seconds",
		"Time of each step by which this node became active."), []string{"step"})
	m.outage = prometheus.NewHistogram(histogram("failover_duration_seconds",
		"Time from the first sign of a change until this node accepted writes."))
	for _, step := range timedSteps {
		m.steps.WithLabelValues(step)
	}
	return m
}

// handler gathers for one caller at a time. The others wait: if it refused them, a stranger could
// make every scrape fail. It writes outside of that turn, and without gzip, whose buffer is large.
func (m *metrics) handler() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(m, m.steps, m.outage)
	turn := semaphore.NewWeighted(1)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		gather := func() ([]*dto.MetricFamily, error) {
			if err := turn.Acquire(r.Context(), 1); err != nil {
				return nil, err
			}
			defer turn.Release(1)
			return registry.Gather()
		}
		promhttp.HandlerFor(prometheus.GathererFunc(gather), promhttp.HandlerOpts{DisableCompression: true}).ServeHTTP(w, r)
	})
}

// observe takes the latest state. Only the winner counts a change, so that a sum counts it once.
func (m *metrics) observe(s dashboard.State) {
	m.state.Store(&s)
	for _, c := range s.Changes {
		if c.Epoch <= m.counted || c.Winner != s.Self || c.From == "" || c.Began().Before(m.started) {
			continue
		}
		m.counted = c.Epoch
		m.outage.Observe(float64(c.OutageMs) / 1000)
		last := c.Began()
		for _, step := range timedSteps {
			if at, ok := c.At(step); ok {
				m.steps.WithLabelValues(step).Observe(max(0, at.Sub(last).Seconds()))
				last = at
			}
		}
	}
}

// Describe describes nothing, because the set of metrics depends on the node's role.
func (*metrics) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(out chan<- prometheus.Metric) {
	s := m.state.Load()
	if s == nil {
		return
	}
	g := gauges{m.labels, out}
	g.ofCluster(s)
	g.ofRole(s)
	g.ofData(s)
	g.ofHost(s)
}

// gauges writes the metrics of one scrape.
type gauges struct {
	labels prometheus.Labels
	out    chan<- prometheus.Metric
}

// set writes a gauge. labels are pairs of name and value.
func (g gauges) set(name, help string, value float64, labels ...string) {
	var names, values []string
	for pair := range slices.Chunk(labels, 2) {
		names, values = append(names, pair[0]), append(values, cluster.OneLine(pair[1]))
	}
	g.out <- prometheus.MustNewConstMetric(prometheus.NewDesc("understudy_"+name, help, names, g.labels), prometheus.GaugeValue, value, values...)
}

func (g gauges) flag(name, help string, is bool, labels ...string) {
	value := 0.0
	if is {
		value = 1
	}
	g.set(name, help, value, labels...)
}

func (g gauges) ofCluster(s *dashboard.State) {
	g.flag("cluster_has_active", "1 if this node sees an active node.", s.Active() != "")
	g.flag("cut_off", "1 if this node is cut off from the majority.", s.CutOff != "")
	g.flag("consul_reachable", "1 if this node can read Consul.", s.NoConsul == "")
	g.flag("paused", "1 if automatic failover is off.", s.View.Paused())
	g.flag("maintenance", "1 if units are in maintenance.", s.View.Maintenance() != nil)
	g.set("epoch", "The number of the last election.", float64(s.View.Elected.Epoch))
	g.set("commit_copies", "How many nodes hold every acknowledged commit.", float64(s.Copies()))
	for _, n := range s.Nodes {
		g.flag("member_up", "1 if a member answers this node.", n.Online, "member", n.Name, "kind", string(n.Kind))
	}
	for _, a := range s.Alarms {
		g.set("alarm", "1 for each alarm that this node sees.", 1, "kind", string(a.Kind), "member", a.Node, "severity", string(a.Severity))
	}
}

func (g gauges) ofRole(s *dashboard.State) {
	self := s.Node(s.Self)
	r := self.Report
	g.set("info", "The version of understudy, and the kind of this node.", 1, "version", node.Version, "kind", string(self.Kind))
	g.flag("active", "1 if this node is the active node of the majority.", r.Mode == cluster.MajorityMode)
	g.flag("active_minority", "1 if this node serves a minority partition.", r.Mode == cluster.AtRiskMode)
	g.flag("standby", "1 if this node streams from the active node.", r.Role() == cluster.RoleStandby)
	g.flag("sync_standby", "1 if this node is in the sync set.", slices.Contains(s.View.Sync.Members, s.Self))
	g.flag("runner", "1 if this node is a runner.", self.Kind == cluster.Runner)
	g.flag("witness", "1 if this node is a witness.", self.Kind == cluster.Witness)
	if r.LeaseAge > 0 {
		g.set("lease_age_seconds", "Time since this node last renewed its lease.", r.LeaseAge.Seconds())
	}
}

func (g gauges) ofData(s *dashboard.State) {
	self := s.Node(s.Self)
	if self.Kind.HasDatabase() {
		g.set("postgres_timeline", "The timeline of PostgreSQL.", float64(self.Report.Position.Timeline))
		g.set("postgres_wal_position_bytes", "The end of this node's WAL.", float64(self.Report.Position.LSN))
		g.flag("pending_restart", "1 if a setting of PostgreSQL waits for a restart.", len(self.Report.Settings.PendingRestart) > 0)
		g.set("kept_writes", "Exports of writes that the cluster does not have.", float64(len(self.Report.Vitals.KeptWrites)))
	}
	if lag, known := s.Lag(self); known {
		g.set("replication_lag_bytes", "WAL of the active node that this standby has not replayed.", float64(lag))
		g.set("replication_lag_seconds", "Age of the oldest such WAL.", s.LagAge[s.Self].Seconds())
	}
	if self.Kind.RunsApplication() {
		lag := s.FilesLag(self)
		g.set("files_missing", "Files of the active node that this node lacks.", float64(lag.Files))
		g.set("files_missing_bytes", "Size of those files.", float64(lag.Bytes))
		g.set("files_lag_seconds", "Age of the oldest change that this node lacks.", lag.Age().Seconds())
	}
}

func (g gauges) ofHost(s *dashboard.State) {
	r := s.Node(s.Self).Report
	for name, took := range r.CheckTimes {
		g.set("check_duration_seconds", "Time of the last attempt of a check.", took.Seconds(), "check", name)
	}
	for _, c := range r.Checks {
		g.flag("application_check_failing", "1 if a check of the application fails.", c.Status == cluster.AppFailing, "check", c.Name)
	}
	for _, d := range r.Vitals.Disks {
		g.set("disk_free_bytes", "Free space of a file system that this node needs.", float64(d.Free), "path", d.Path)
	}
	for task, at := range r.Vitals.Backups.Succeeded {
		if !at.IsZero() {
			g.set("backup_age_seconds", "Time since the last good backup, archiving of WAL, or restore drill.", s.At.Sub(at).Seconds(), "task", task)
		}
	}
	for _, j := range r.Vitals.Jobs.Jobs {
		g.set("jobs_running", "Jobs that run now. Only the active node reports jobs.", float64(j.Running), "name", j.Name)
		g.set("jobs_waiting", "Jobs that wait for their turn or for a retry.", float64(j.Waiting), "name", j.Name)
		g.set("jobs_failed", "Jobs that have failed in the last 24 hours.", float64(j.Failed), "name", j.Name)
		if !j.LastSuccess.IsZero() {
			g.set("jobs_last_success_timestamp_seconds", "When a job last succeeded.", float64(j.LastSuccess.Unix()), "name", j.Name)
		}
	}
	if at := r.Vitals.CertExpires; !at.IsZero() {
		g.set("certificate_expiry_timestamp_seconds", "When the certificate of this node expires.", float64(at.Unix()))
	}
}
