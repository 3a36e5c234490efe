// Package monitor watches the cluster for people. It sends alerts, and serves metrics, the
// dashboard and remote commands. No failover depends on it.
package monitor

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/monitor/dashboard"
	"github.com/understudy-ha/understudy/monitor/remote"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
)

// pace is how often the monitor polls, and how long it waits after a change. Most changes come
// during a failover, which needs the processor more than we do.
type pace struct{ poll, rest time.Duration }

var (
	unwatched = pace{2 * time.Second, time.Second}
	watched   = pace{time.Second, 300 * time.Millisecond} // somebody has the dashboard open
)

// monitor connects the parts. Only its loop uses tracker and lags. The watch methods of vitals run
// beside it, and set only atomic fields.
type monitor struct {
	host     *node.Host
	observer *observer
	notifier *notifier
	metrics  *metrics
	board    *dashboard.Board

	tracker alert.Tracker
	lags    lagClock
	vitals  vitals
}

// Run runs the monitor of a member until ctx ends.
func Run(ctx context.Context, host *node.Host) error {
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	peers, err := host.Peers()
	if err != nil {
		return err
	}
	users := newUsers(reg, host.Layout.Users(), host.Log)
	m := &monitor{
		host: host, notifier: newNotifier(host, reg), metrics: newMetrics(host),
		board:  dashboard.New(dashboard.Options{Users: users.get, Run: remote.Runner(host.Layout.Root), Log: host.Log}),
		vitals: vitals{host: host},
	}
	m.observer = newObserver(host, reg, peers, func(ctx context.Context) { _ = wait.Sleep(ctx, m.pace().rest) })
	group, ctx := errgroup.WithContext(ctx)
	start := func(loop func()) { group.Go(func() error { loop(); return nil }) }
	for _, run := range []func(context.Context){
		m.observer.watchView, m.observer.watchEvents, m.notifier.run, users.keepFresh, m.loop, m.serveDashboard,
	} {
		start(func() { run(ctx) })
	}
	snapshot := func() health.Snapshot { s, _, _ := m.observer.snapshot(); return s }
	daemons := packaging.DaemonsOf(host.Record.Node.Kind)
	start(func() { m.vitals.watchBackups(ctx, reg) })
	start(func() { m.vitals.watchPorts(ctx, snapshot) })
	start(func() { m.vitals.watchPolkit(ctx, tryEvery, host.Units().ResetFailed) })
	start(func() { m.vitals.watchBoot(ctx, tryEvery, daemons, host.Units().Definition) })
	start(func() { m.vitals.watchRestarts(ctx, tryEvery, daemons, host.Units().State) })
	if host.Record.Node.Kind == cluster.Manager {
		start(func() { m.vitals.watchServers(ctx, m.view, reg.Raft.Addresses) })
	}
	if host.Record.Node.Kind.Votes() {
		start(func() { m.vitals.watchRaftLog(ctx, reg.Raft.Indexes) })
	}
	group.Go(func() error { return m.serveSocket(ctx) })
	return group.Wait()
}

func (m *monitor) view() cluster.View { v, _ := m.observer.recent(); return v }

func (m *monitor) pace() pace {
	if m.board.IsWatched() {
		return watched
	}
	return unwatched
}

// loop polls on a timer, and judges whenever there is news.
func (m *monitor) loop(ctx context.Context) {
	const collect = 100 * time.Millisecond // so that a round handles all answers to a poll
	defer m.observer.asking.Wait()
	var polled time.Time
	for ctx.Err() == nil {
		if time.Since(polled) >= m.pace().poll {
			polled = time.Now()
			m.observer.poll(ctx)
		}
		_ = wait.Sleep(ctx, collect)
		select {
		case <-m.observer.changed: // this round covers it
		default:
		}
		m.round()
		_ = wait.SleepOrWake(ctx, m.pace().poll-time.Since(polled), m.observer.changed)
	}
}

func (m *monitor) round() {
	s, changes, ok := m.observer.snapshot()
	s.NoConsul = cmp.Or(s.NoConsul, m.notifier.whyUnwritable())
	m.vitals.publish(!s.IsStale(), m.notifier)
	if !ok {
		return
	}
	m.tracker.Observe(s)
	_, events := m.observer.recent()
	state := dashboard.State{Snapshot: s, Alarms: m.tracker.Lasting(), Changes: changes, Events: events, LagAge: m.lags.observe(s)}
	m.notifier.observe(alert.Input{Snapshot: s, Tracker: m.tracker.Clone(), Changes: changes})
	m.metrics.observe(state)
	m.board.Show(state)
}

// serveSocket serves this host: metrics for handler-runner to pass on, and "alerts test".
func (m *monitor) serveSocket(ctx context.Context) error {
	l, err := services.Listen(m.host.Layout.MonitorSocket())
	if err != nil {
		return err
	}
	return api.ServeSocket(ctx, l, api.MonitorHandler(m.metrics.handler(), m.notifier.test))
}

// serveDashboard retries while it cannot listen. Alerts must go on meanwhile.
func (m *monitor) serveDashboard(ctx context.Context) {
	conf := m.host.Config.Dashboard
	_ = wait.Retry(ctx, 10*time.Second, func() error { // fails only when ctx ends
		secure, err := m.dashboardTLS(conf)
		var l net.Listener
		if err == nil {
			l, err = net.Listen("tcp", config.ListenOn(m.host.Record.Node.Address, conf.Listen))
		}
		if err == nil {
			err = api.Server{Handler: m.board.Handler(), TLS: secure, Caller: certs.Peer, View: m.view, Log: m.host.Log}.Serve(ctx, l)
		}
		if err != nil {
			m.host.Log.Error("cannot serve the dashboard; retrying", "error", err)
		}
		return err
	})
}

// dashboardTLS presents the operator's certificate to clients that ask by name, and the node's to
// those that ask by address, as profiles do. It asks for no client certificate.
func (m *monitor) dashboardTLS(conf config.Dashboard) (*tls.Config, error) {
	own, err := m.host.Certs.ServerTLS()
	if err != nil {
		return nil, err
	}
	secure := &tls.Config{MinVersion: tls.VersionTLS13, GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		if conf.CertFile == "" || hello.ServerName == "" {
			return own.GetCertificate(hello)
		}
		pair, err := tls.LoadX509KeyPair(conf.CertFile, conf.KeyFile) // each time, so a renewal needs no restart
		return &pair, err
	}}
	return secure, nil
}
