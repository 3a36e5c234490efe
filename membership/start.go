package membership

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// Start creates a cluster with this host and its data as the active node. It is safe to repeat
// until it succeeds. After that it returns ErrMember.
func Start(ctx context.Context, h *node.Host, r Request, show Progress) error {
	if err := cluster.CheckOptions(r.Options, false); err != nil {
		return err
	}
	free, err := lockHost(h)
	if err != nil {
		return err
	}
	defer free()
	if err := begin(ctx, h, "start", r); err != nil {
		return err
	}
	s := starting{h, r.DiscardUnlogged, r.Postgres}
	steps := []step{
		{"check this host", s.check},
		{"create the cluster's CA and this node's certificate", s.createCA},
		{"prepare PostgreSQL for replication", s.preparePostgres},
		{consulStep, func(ctx context.Context) error { return startConsul(ctx, h) }},
		{recordStep, func(ctx context.Context) error { return s.record(ctx, r.Options) }},
		{daemonsStep, func(ctx context.Context) error { return startDaemons(ctx, h) }},
		{"become active", func(ctx context.Context) error {
			return waitForState(ctx, h, func(r cluster.Report) bool { return r.Open })
		}},
	}
	return runResumable(ctx, h, withConfigStep(h, steps, step{"record the configuration", s.recordConfig}), show)
}

const recordStep = "record the cluster"

type starting struct {
	h               *node.Host
	discardUnlogged bool
	settings        cluster.PostgresSettings // of PostgreSQL
}

func (s starting) check(ctx context.Context) error {
	if err := preflight(ctx, s.h); err != nil {
		return err
	}
	if err := CheckUnlogged(ctx, s.h); err != nil && (!s.discardUnlogged || !errors.Is(err, ErrUnlogged)) {
		return err
	}
	if s.h.Record.Info.ID == "" {
		id := make([]byte, 8)
		rand.Read(id)
		s.h.Record.Info = cluster.Info{ID: hex.EncodeToString(id), Created: time.Now().UTC().Truncate(time.Second), Schema: cluster.Schema}
	}
	return nil
}

// ErrUnlogged means that the database would lose rows when it first starts as a standby.
var ErrUnlogged = errors.New("the database has UNLOGGED tables with rows, and a cluster empties those at every start of PostgreSQL. " +
	"Find them in each database with \"select oid::regclass from pg_class where relpersistence = 'u' and relkind = 'r'\". " +
	"Keep their rows with 'ALTER TABLE ... SET LOGGED', or add --discard-unlogged. " +
	"Do not change the tables in the schema " + pgrepl.JobsSchema + "; their rows may be discarded")

// CheckUnlogged fails with ErrUnlogged if this host's database has such tables.
func CheckUnlogged(ctx context.Context, h *node.Host) error {
	pg, err := h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	if n, err := pg.Setup.CountUnlogged(ctx, h.Config.JobsDatabase); err != nil || n == 0 {
		return err
	}
	unit := h.Config.Postgres.Unit
	if state, _ := h.Units().State(ctx, unit); state.Active == cluster.No {
		return fmt.Errorf("PostgreSQL is stopped, so the tables of the job queue count too; "+
			"first run 'sudo systemctl start %s', and repeat the command: %w", unit, ErrUnlogged)
	}
	return ErrUnlogged
}

func (s starting) createCA(context.Context) error {
	d, n := s.h.Certs, s.h.Record.Node
	if err := d.NewCA(s.h.Record.Info.ID); err != nil {
		return err
	}
	if err := d.NewGossipKey(); err != nil {
		return err
	}
	if _, err := s.h.MakeSecrets(); err != nil {
		return err
	}
	csr, err := d.Request(n.Name, n.Address)
	if err != nil {
		return err
	}
	cert, err := d.Sign(csr, n.Name, n.Address, n.Kind)
	if err != nil {
		return err
	}
	ca, err := d.CA()
	if err != nil {
		return err
	}
	s.h.Record.Node.Key, err = certs.RequestKey(csr)
	if err != nil {
		return err
	}
	return d.Install(ca, cert)
}

// preparePostgres reconfigures the server to start as a standby and wait for promotion. From then
// on only the cluster decides which node accepts writes.
//
// The leader units stop first, as at a hand-over, because they need not reconnect.
func (s starting) preparePostgres(ctx context.Context) error {
	if err := stopLeaderUnits(ctx, s.h); err != nil {
		return err
	}
	pg, err := s.h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	control, err := pg.Data.ControlData(ctx)
	if err != nil {
		return err
	}
	s.h.Record.Info.SystemID = control.SystemID
	units, unit := s.h.Units(), s.h.Config.Postgres.Unit
	if err := units.Stop(ctx, unit); err != nil {
		return err
	}
	if err := installPostgresDropIn(s.h); err != nil {
		return err
	}
	// Create the roles first: a prepared server starts as a standby, which is read-only.
	if !pg.Data.Complete() {
		if err := wait.RetryIf(ctx, retryEvery, 10*time.Second, dataDirBusy, func() error { return pg.Setup.EnsureRoles(ctx) }); err != nil {
			return err
		}
		if err := pg.Data.MarkComplete(ctx); err != nil {
			return err
		}
	}
	if err := CertifyPostgres(s.h, pg.Access)(ctx); err != nil {
		return err
	}
	if err := pg.Setup.Prepare(ctx); err != nil {
		return err
	}
	if len(s.settings) > 0 { // some take effect only at a start
		_, _ = pg.Settings.ApplyShared(ctx, s.settings) // handler-runner repeats that, and reports a bad value
	}
	if err := units.Enable(ctx, unit); err != nil {
		return err
	}
	return units.Start(ctx, unit)
}

// dataDirBusy reports whether the single-user server of a killed attempt is still running.
func dataDirBusy(err error) bool { return strings.Contains(err.Error(), "postmaster.pid") }

func (s starting) record(ctx context.Context, o cluster.Options) error {
	reg, err := s.h.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	secrets, err := s.h.MakeSecrets()
	if err != nil {
		return err
	}
	if err := reg.ACL.Grant(ctx, s.h.Record.Node, secrets); err != nil {
		return err
	}
	if err := reg.Raft.EnsureAutopilot(ctx); err != nil {
		return err
	}
	info := s.h.Record.Info
	info.Options, info.Postgres = o, s.settings
	if err := reg.Store.CreateCluster(ctx, info); err != nil && !errors.Is(err, registry.ErrClusterExists) {
		return err
	}
	view, err := reg.Store.View(ctx)
	if err != nil {
		return err
	}
	if view.Info.ID != info.ID {
		return fmt.Errorf("Consul on this host holds another cluster, %s; "+
			"check whether its data directory is left over from that cluster", view.Info.ID)
	}
	s.h.Record.Info = *view.Info
	if err := reg.Store.AddNode(ctx, s.h.Record.Node); err != nil {
		return err
	}
	if view.Elected.Epoch > 0 {
		return nil
	}
	first := cluster.Assignment{Node: s.h.Record.Node.Name, Epoch: 1,
		Reason: "the cluster is started on it", By: "cluster start", At: time.Now().UTC()}
	_, err = reg.Store.SetElected(ctx, view, first)
	return err
}
