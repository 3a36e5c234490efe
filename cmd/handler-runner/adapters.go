package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/address"
	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/monitor/survey"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/services"
)

// adapters connects the Handler to this host and to the cluster.
type adapters struct {
	host    *node.Host   // never changes; see current
	self    cluster.Node // as it was at startup
	reg     *registry.Client
	pg      *helper.Client // nil on a runner or a witness
	units   node.Units     // for all but the Handler, which has its own
	peers   *api.Client
	files   *api.Client // file-sync on this host
	config  *configsync.Syncer
	journal *daemon.Journal
	cutOff  chan struct{} // signaled when consul-watcher finds this node cut off
	newView chan struct{} // signaled when the handler has received a view
	address addressClaims

	// current is a copy of host with the newest options and members. reconfigure replaces it.
	current    atomic.Pointer[node.Host]
	settings   atomic.Pointer[cluster.SettingsReport]
	rules      atomic.Pointer[cluster.RulesReport]
	loginsWait atomic.Bool
	lastExport atomic.Value // the ID of the last export that has an event

	// changingCerts keeps a renewal from writing back the CAs that a rotation has just replaced.
	changingCerts sync.Mutex
	// consulConfig is held while Consul's configuration, or the record behind it, is written.
	consulConfig sync.Mutex
}

func open(h *node.Host) (*adapters, error) {
	a := &adapters{host: h, self: h.Record.Node, files: api.NewSocketClient(h.Layout.FileSyncSocket()), cutOff: make(chan struct{}, 1)}
	a.current.Store(h)
	a.units = h.Units()
	a.newView = make(chan struct{}, 1)
	a.address.changed = make(chan struct{}, 1)
	var err error
	if a.reg, err = h.Registry(); err != nil {
		return nil, err
	}
	if h.Record.Node.Kind == cluster.Manager {
		a.pg = h.Helper()
		a.pg.SystemID = h.Record.Info.SystemID
	}
	if a.peers, err = h.Peers(); err != nil {
		return nil, err
	}
	if a.config, err = h.ConfigSyncer(h.ConfigHelper()); err != nil {
		return nil, err
	}
	a.journal = daemon.NewJournal(a.reg, h.Record.Node, h.Log)
	return a, nil
}

func (a *adapters) options() handlerrunner.Options {
	c := a.host.Config
	leaving := *a.host // Leave changes the record
	return handlerrunner.Options{
		Node: a.host.Record.Node.Name, Kind: a.host.Record.Node.Kind, Version: node.Version,
		StateFile: a.host.Layout.Handler(), ViewFile: a.host.Layout.LastView(),
		Store: store{a}, Locks: locks{a}, Postgres: postgres{a.pg, a}, Units: units{a.host.Units(), c.Postgres.Unit, c.Services.Leader},
		Peers: a.peers, MinorityPeers: minorityPeers{a.peers}, Journal: a.journal,
		Verdict: a.host.Verdict, Services: a.host.Services, Files: a.host.FilesOrEmpty,
		Storage:      func() cluster.StorageReport { return a.current.Load().Storage() },
		HasFolders:   len(c.Files) > 0,
		Config:       a.config.Status,
		Rules:        a.rulesReport,
		WaitFiles:    a.waitFiles,
		SetDeadman:   a.setDeadman,
		Address:      a.address.report,
		Failing:      a.failing,
		Leave:        func(ctx context.Context) error { return membership.Leave(ctx, &leaving, a.reg) },
		PostgresUnit: c.Postgres.Unit, AlwaysUnits: c.Services.Always, LeaderUnits: c.Services.Leader,
		Log: a.host.Log,
	}
}

func (a *adapters) waitFiles(ctx context.Context, w cluster.FilesWait) error {
	return a.files.WaitFiles(ctx, a.self, w)
}

// waitForUploads is waitFiles for the application. It also fails if file-sync no longer sees the
// folders that the application writes to.
func (a *adapters) waitForUploads(ctx context.Context, w cluster.FilesWait) error {
	if err := a.waitFiles(ctx, w); err != nil {
		return err
	}
	return daemon.CheckFolders(a.host, a.host.FilesOrEmpty()) // if empty, only the markers
}

// announcer returns what publishes this node's role in DNS.
func (a *adapters) announcer(h *handlerrunner.Handler) *announcer {
	n := a.host.Record.Node
	return &announcer{
		role: h.Role, keep: a.reg.Agent.KeepAnnounced, log: a.host.Log,
		ttl: func() time.Duration { return h.View().Options(n.Name).Stretch(roleTTL) },
		announce: func(ctx context.Context, r cluster.Role, ttl time.Duration) error {
			return a.reg.Agent.Announce(ctx, n, r, address.MAC(a.host.Config.Address.Prefix), ttl)
		},
	}
}

// setDeadman arms the dead man's switch, or disarms it for the zero time. The claim to the address
// changes at the same moments.
func (a *adapters) setDeadman(until time.Time) {
	a.address.wake()
	s := deadman.Switch(a.host.Layout.Deadman())
	var err error
	if until.IsZero() {
		err = s.Disarm()
	} else if err = s.Arm(until); err != nil {
		err = errors.Join(err, s.Disarm()) // the former deadline would kill a healthy primary
	}
	if err != nil {
		a.host.Log.Error("dead man's switch not set; PostgreSQL would keep running if this process froze", "error", err)
	}
}

// failing returns the failing Consul checks of a node, with their output.
func (a *adapters) failing(ctx context.Context, node string) (map[string]string, error) {
	all, err := a.reg.Checks.Health(ctx)
	if err != nil {
		return nil, err
	}
	return survey.Failing(all[node]), nil
}

// minorityPeers turns the API code of a refused claim into handlerrunner.ErrClaimRefused.
type minorityPeers struct{ *api.Client }

func (p minorityPeers) Claim(ctx context.Context, n cluster.Node, a election.Answer) error {
	err := p.Client.Claim(ctx, n, a)
	var refused *api.Error
	if errors.As(err, &refused) && refused.Code == api.CodeClaimRefused {
		return claimRefused(refused.Message)
	}
	return err
}

// claimRefused is handlerrunner.ErrClaimRefused with the peer's message.
type claimRefused string

func (c claimRefused) Error() string        { return string(c) }
func (c claimRefused) Is(target error) bool { return target == handlerrunner.ErrClaimRefused }

// postgres is the helper's client, with an Export that adds what only this process knows.
type postgres struct {
	*helper.Client
	*adapters
}

// Export exports the changes, or sets the data directory aside if that fails. Either way it records
// an event.
func (p postgres) Export(ctx context.Context, epoch cluster.Epoch, fork wal.LSN, wrote []wal.Timeline, progress func(string)) (bool, error) {
	q := pgrepl.ExportRequest{Cluster: p.host.Record.Info.ID, Epoch: epoch, Fork: fork, Wrote: wrote, Files: p.writtenFiles(ctx)}
	s, err := p.Client.Export(ctx, q, progress)
	if err != nil && ctx.Err() == nil {
		var asideErr error
		if s, asideErr = p.SetAside(ctx, q, err); asideErr != nil {
			return false, errors.Join(err, asideErr)
		}
		err = fmt.Errorf("%w: %w", handlerrunner.ErrSetAside, err)
	}
	if s.ID != "" {
		p.recordExport(epoch, s)
	}
	return s.ID != "" && s.NeedsReview(), err
}

// recordExport records the event of an export once. Each retry of a clone finds the same export,
// and Consul keeps only the newest events.
func (a *adapters) recordExport(epoch cluster.Epoch, s divergence.Summary) {
	if a.lastExport.Swap(s.ID) != s.ID {
		s.Files = nil // too many for an event
		a.journal.Write(cluster.EventDivergence, epoch, s.Announcement(), s)
	}
}

// writtenFiles returns the files that an export may have to list. The export does not depend on
// them, because the files are merged in any case.
func (p postgres) writtenFiles(ctx context.Context) []cluster.File {
	const limit, timeout = 10_000, 3 * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	files, err := p.files.WrittenFiles(ctx, p.self, limit)
	if err != nil {
		p.host.Log.Warn("the export will not list files", "error", err)
	}
	return files
}

// shutdownRetry is the pause before watchShutdown subscribes again.
const shutdownRetry = 5 * time.Second

// watchShutdown lets the Handler hand over before the host shuts down. Stopping only this daemon
// causes no hand-over.
func (a *adapters) watchShutdown(ctx context.Context, h *handlerrunner.Handler) error {
	for {
		err := a.units.OnShutdown(ctx, h.PrepareShutdown)
		if ctx.Err() == nil {
			a.host.Log.Warn("cannot watch for a host shutdown; it would cause a failover instead of a hand-over", "error", err)
		}
		if wait.Sleep(ctx, shutdownRetry) != nil {
			return nil
		}
	}
}

// store reads and writes Consul. It rejects a view that belongs to another cluster.
type store struct{ *adapters }

func (s store) Watch(ctx context.Context, see func(cluster.View, bool)) error {
	return rewatch(ctx, s.cutOff, func(ctx context.Context) error { return s.watch(ctx, see) }, func() { see(cluster.View{}, false) })
}

func (s store) watch(ctx context.Context, see func(cluster.View, bool)) error {
	return daemon.Views{Host: s.host, Store: s.reg.Store}.WatchOrFail(ctx, func(v cluster.View) {
		s.reconfigure(v)
		see(v, true)
		wait.Wake(s.newView)
	}, func(err error) {
		s.host.Log.Debug("cannot read Consul", "error", err)
		see(cluster.View{}, false)
	})
}

// reconfigure copies changed options and members to the membership record and to Consul's
// configuration, for what starts before Consul can be read.
func (s store) reconfigure(v cluster.View) {
	updated := *s.current.Load()
	if !updated.Record.Update(v) {
		return
	}
	err := node.UpdateRecord(s.host.Layout.Membership(), func(r *node.Record) error {
		if !r.Member {
			return node.ErrUnfinished
		}
		r.Update(v)
		return nil
	})
	s.consulConfig.Lock()
	defer s.consulConfig.Unlock()
	if err == nil {
		err = membership.ConfigureConsul(&updated)
	}
	if err == nil {
		s.current.Store(&updated)
		s.host.Log.Info("options or members changed", "options", updated.Record.Options(), "members", updated.Record.Members)
	} else if !errors.Is(err, node.ErrUnfinished) {
		s.host.Log.Warn("cannot save changed options or members; the next view tries again", "error", err)
	}
}

// renewConsulConfig gives Consul the settings of this version, from its next start or reload on.
func (a *adapters) renewConsulConfig() {
	a.consulConfig.Lock()
	defer a.consulConfig.Unlock()
	if err := membership.ConfigureConsul(a.current.Load()); err != nil {
		a.host.Log.Warn("Consul keeps its former configuration", "error", err)
	}
}

func (s store) View(ctx context.Context) (cluster.View, error) {
	v, err := s.reg.Store.View(ctx)
	if err == nil {
		err = node.CheckSameCluster(s.host.Record, v)
	}
	return v, err
}

func (s store) SetElected(ctx context.Context, seen cluster.View, n cluster.Assignment) (bool, error) {
	return s.reg.Store.SetElected(ctx, seen, n)
}

func (s store) SetSync(ctx context.Context, session string, index uint64, set cluster.SyncSet) (bool, error) {
	return s.reg.Store.SetSync(ctx, session, index, set)
}

// locks adapts the Consul client to handlerrunner.Locks.
type locks struct{ *adapters }

func (l locks) CheckHealth(ctx context.Context) error {
	return l.reg.Lock.CheckHealth(ctx, cluster.SessionChecks())
}

func (l locks) Renew(ctx context.Context, session string) error {
	return l.reg.Lock.Renew(ctx, session)
}

func (l locks) Acquire(ctx context.Context, v cluster.Leader, ttl time.Duration, bound bool) (handlerrunner.Lease, error) {
	var checks []cluster.Check
	if bound {
		checks = cluster.SessionChecks()
	}
	lease, err := l.reg.Lock.Acquire(ctx, v, ttl, checks)
	if err != nil {
		return nil, err
	}
	return heldLease{lease}, nil
}

func (l locks) Adopt(ctx context.Context, epoch cluster.Epoch, ttl time.Duration) (handlerrunner.Lease, error) {
	lease, err := l.reg.Lock.Adopt(ctx, l.host.Record.Node.Name, epoch)
	if err != nil {
		return nil, err
	}
	return heldLease{lease}, lease.SetTTL(ctx, ttl)
}

type heldLease struct{ *registry.Lease }

func (h heldLease) Renew(ctx context.Context, ttl time.Duration) error {
	err := h.Lease.Renew(ctx)
	if err == nil {
		err = h.SetTTL(ctx, ttl)
	}
	return err
}

func (h heldLease) Bind(ctx context.Context) error { return h.Lease.Bind(ctx, cluster.SessionChecks()) }

func (h heldLease) Unbind(ctx context.Context) error { return h.Lease.Bind(ctx, nil) }

// units adapts the unit manager to handlerrunner.Units.
type units struct {
	node.Units
	postgres string
	leader   []string
}

func (u units) Start(ctx context.Context, unit string) error {
	if unit == u.postgres {
		return u.StartNow(ctx, unit)
	}
	return u.Units.Start(ctx, unit)
}

func (u units) Stop(ctx context.Context, unit string) error {
	if unit == u.postgres {
		return u.StopNow(ctx, unit)
	}
	if slices.Contains(u.leader, unit) {
		return services.StopAndKill(ctx, u.Units, unit)
	}
	return u.Units.Stop(ctx, unit)
}

func (u units) Kill(ctx context.Context, unit string) error {
	return u.Units.Kill(ctx, unit, syscall.SIGKILL)
}

func (u units) Observe(ctx context.Context, unit string) (handlerrunner.UnitState, error) {
	s, err := u.State(ctx, unit)
	// The driver repeats a stop that has timed out until the unit is dead, so leftovers get killed.
	dead := s.Dead() && (!s.Leftovers || !slices.Contains(u.leader, unit))
	return handlerrunner.UnitState{Running: s.Active, Busy: s.Busy(), Dead: dead}, err
}

func (u units) Dependencies(ctx context.Context, unit string) (after, parts []string, err error) {
	d, err := u.Definition(ctx, unit)
	return d.After, d.Parts, err
}

func (u units) Owns(ctx context.Context, unit string, pid int) (cluster.Tri, error) {
	s, err := u.State(ctx, unit)
	return s.Owns(pid), err
}
