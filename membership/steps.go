// Package membership adds a host to a cluster and removes it again.
//
// Each command is a list of idempotent steps. Start and Join save their progress on disk, so a
// repeated command continues where it was interrupted. Real hosts and dev mode use the same code.
package membership

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// ErrMember is returned by Start and Join on a host that is already a member.
var ErrMember = errors.New("this host is already a member of a cluster")

// Progress shows a step when it begins, and again when it is done.
type Progress func(step string, done bool, err error)

// ErrSkipped tells a Progress that a step could not run or finish, and that the command continues.
// An error that wraps it has a warning for the operator.
var ErrSkipped = errors.New("skipped")

// step is one part of a command. The record of start and join lists the finished steps by name, so
// a renamed step runs again on a host whose command was interrupted before an upgrade.
type step struct {
	name string                          // shown to the operator: "clone the database"
	do   func(ctx context.Context) error // must be idempotent
}

// consulStep is the name of the step that start and join share, and that withConfigStep looks for.
const consulStep = "start Consul"

// consulTimeout is how long a step waits for Consul. When a server joins or leaves, Consul's leader
// may change more than once.
const consulTimeout = time.Minute

// run runs the step, and retries while Consul is unstable.
func (s step) run(ctx context.Context) error {
	return registry.RetryFor(ctx, consulTimeout, func() error { return s.do(ctx) })
}

// runResumable runs the steps that are not done yet, and saves the record after each.
func runResumable(ctx context.Context, h *node.Host, steps []step, show Progress) error {
	for _, s := range steps {
		if slices.Contains(h.Record.Done, s.name) {
			continue
		}
		show(s.name, false, nil)
		err := ctx.Err()
		if err == nil {
			err = withContextError(ctx, s.run(ctx))
		}
		show(s.name, true, err)
		if err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		h.Record.Done = append(h.Record.Done, s.name)
		if err := h.Record.Save(h.Layout.Membership()); err != nil {
			return err
		}
	}
	h.Record.Member = true
	return h.Record.Save(h.Layout.Membership())
}

// withContextError reports the end of ctx as the cause of an error, whatever the step returned.
func withContextError(ctx context.Context, err error) error {
	if cut := ctx.Err(); err != nil && cut != nil && !errors.Is(err, cut) {
		return fmt.Errorf("%w: %w", cut, err)
	}
	return err
}

// runAll runs all steps in order, without saving progress.
func runAll(ctx context.Context, steps []step, show Progress) error {
	for _, s := range steps {
		show(s.name, false, nil)
		err := s.run(ctx)
		show(s.name, true, err)
		if err != nil && !errors.Is(err, ErrSkipped) {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	return nil
}

// Request is what an operator asked for. Empty fields have defaults.
type Request struct {
	Name     string       // default: derived from the address
	Address  string       // IP that the other members reach; default: node.address
	Kind     cluster.Kind // join
	Options  cluster.Options
	Token    string   // join
	Contacts []string // join: IP, or IP:port of the API, of managers; default: ask the local network

	StepTimeout time.Duration // join: the limit of each step except the clone; zero: none

	DiscardUnlogged bool                     // start: accept that UNLOGGED tables lose their rows
	Postgres        cluster.PostgresSettings // start: the values of 'postgres set'

	// Seed restores a backup into dir, for a join that does not clone the active node. It may be
	// nil.
	Seed func(ctx context.Context, pg *pgrepl.Server, dir string) error
}

// lockHost keeps other runs of start, join, teardown and the gossip key's rotation off this host
// until free is called. The kernel releases the lock when the process dies.
func lockHost(h *node.Host) (free func(), err error) {
	file := h.Layout.Membership() + ".busy"
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return nil, fmt.Errorf("lock this host: %w", err)
	}
	lock := node.NewLock(file)
	switch ok, err := lock.TryLock(); {
	case err != nil:
		return nil, fmt.Errorf("lock this host: %w", err)
	case !ok:
		return nil, errors.New("another start, join, teardown or rotation of the gossip key is running on this host; wait until it finishes")
	}
	return func() { lock.Close() }, nil
}

// ErrUsage means that a request is invalid on any host.
var ErrUsage = errors.New("wrong usage")

// begin initializes the host's record, or rejects a request that differs from an unfinished one. An
// attempt that only checked the host does not count: another command, name or address may follow.
func begin(ctx context.Context, h *node.Host, command string, r Request) error {
	if h.HasLostState() {
		return node.ErrLostState
	}
	rec := &h.Record
	hadPostgres := rec.Node.PostgresVer != 0
	if rec.Unnoticed || rec.IsTearingDown() { // the application and Consul's server may still run
		return node.ErrTearingDown
	}
	if rec.Removed {
		if err := forget(ctx, h); err != nil {
			return err
		}
	}
	if rec.Member {
		return fmt.Errorf("%w: it is %s", ErrMember, rec.Node.Name)
	}
	n, err := identity(h, command, r)
	if err != nil {
		return err
	}
	switch {
	case !rec.HasBegun():
		if command == "join" {
			n.Options = r.Options
		}
		*rec = node.Record{Command: command, Node: n}
		if hadPostgres { // the host is no longer bound to that version
			h.Config, err = config.Load(h.Layout.Root)
		}
		// A revision names no cluster, so one from a former cluster could replace this cluster's files.
		return errors.Join(err, os.RemoveAll(h.Layout.ConfigRevisions()))
	case rec.Command != command:
		return fmt.Errorf("an unfinished 'understudy cluster %s' is on this host; repeat that command to finish it", rec.Command)
	case r.Kind != "" && r.Kind != rec.Node.Kind:
		return fmt.Errorf("an unfinished 'understudy cluster %s --kind %s' is on this host; repeat it with that kind", command, rec.Node.Kind)
	case r.Name != "" && r.Name != rec.Node.Name || r.Address != "" && r.Address != rec.Node.Address:
		return fmt.Errorf("an unfinished 'understudy cluster %s' as %s at %s is on this host; repeat it with that name and address",
			command, rec.Node.Name, rec.Node.Address)
	case command == "join":
		return checkSameOptions(command, r.Options, rec.Node.Options)
	case slices.Contains(rec.Done, recordStep):
		return checkSameOptions(command, r.Options, rec.Info.Options)
	}
	return nil
}

// checkSameOptions rejects an option that comes too late, because Consul already has the options.
func checkSameOptions(command string, given, recorded cluster.Options) error {
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if given[name] != recorded[name] {
			return fmt.Errorf("an unfinished 'understudy cluster %s' has recorded its options without %s=%s; "+
				"repeat it without --options, and set that option afterwards", command, name, given[name])
		}
	}
	return nil
}

// forget erases a removed host's cluster state. Its database and files stay, and Join rejects the
// host until they are emptied.
func forget(ctx context.Context, h *node.Host) error {
	if err := checkSafeToDeleteState(h); err != nil {
		return err
	}
	if err := disableAutoStart(h); err != nil {
		return fmt.Errorf("forget the former cluster: %w", err)
	}
	if err := uninstallDropIns(h); err != nil { // Disable reloads systemd
		return fmt.Errorf("forget the former cluster: %w", err)
	}
	units := h.Units()
	former := packaging.Daemons()
	if h.Record.Node.Kind == cluster.Manager {
		former = append(former, h.Config.Postgres.Unit)
	}
	for _, u := range former {
		if err := errors.Join(units.Disable(ctx, u), units.Stop(ctx, u)); err != nil {
			return fmt.Errorf("forget the former cluster: %w", err)
		}
	}
	for _, old := range []string{
		h.Layout.Removed(), h.Layout.ConsulData(), h.Layout.OperatorToken(), h.Layout.Handler(), h.Layout.LastView(),
	} {
		if err := os.RemoveAll(old); err != nil {
			return fmt.Errorf("forget the former cluster: %w", err)
		}
	}
	if err := errors.Join(deleteIndex(h), h.DeleteKeys()); err != nil {
		return err
	}
	h.Record = node.Record{}
	return h.Record.Save(h.Layout.Membership())
}

// disableAutoStart keeps a removed manager's database from starting at boot. Without the drop-in it
// could start as a primary, beside the cluster's.
func disableAutoStart(h *node.Host) error {
	if h.Record.Node.Kind != cluster.Manager {
		return nil
	}
	pg, err := h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	return pg.Setup.DisableAutoStart()
}

// identity determines this host's name, address and kind.
func identity(h *node.Host, command string, r Request) (cluster.Node, error) {
	n := cluster.Node{
		Name: r.Name, Address: r.Address, Kind: h.Config.Node.Kind, Version: node.Version,
		Ports: cluster.Ports{API: h.Config.APIPort(), Status: h.Config.StatusPort(), Postgres: h.Config.Postgres.Port, FileSync: config.FileSyncPort,
			Dashboard: h.Config.DashboardPort()},
	}
	if r.Kind != "" {
		n.Kind = r.Kind
	}
	if err := n.Kind.Check(); err != nil {
		return n, fmt.Errorf("%w: --kind: %w", ErrUsage, err)
	}
	if !n.Kind.HasDatabase() {
		if command == "start" {
			return n, fmt.Errorf("%w: node.kind of understudy.yaml is %s; start the cluster on a manager, which has the data", ErrUsage, n.Kind)
		}
		n.Ports.Postgres = 0
	}
	if !n.Kind.RunsApplication() {
		n.Ports.FileSync = 0
	}
	if n.Address == "" {
		n.Address = h.Config.Node.Address
	}
	if n.Address == "" {
		return n, fmt.Errorf("%w: no address is known for this host; give --cluster-host-ip, an IP address that the other members reach", ErrUsage)
	}
	if err := cluster.CheckAddress(n.Address); err != nil {
		return n, fmt.Errorf("%w: --cluster-host-ip: %w", ErrUsage, err)
	}
	if n.Name == "" {
		n.Name = h.Config.Node.Name
	}
	if n.Name == "" {
		n.Name = nameOf(n.Address)
	}
	return n, cluster.CheckName(n.Name)
}

// nameOf derives a stable node name from an address. Of a long IPv6 address it keeps the end.
func nameOf(address string) string {
	const prefix, longest = "node-", 40
	if strings.HasSuffix(address, ":") {
		address += "0"
	}
	address = address[max(0, len(prefix)+len(address)-longest):]
	return prefix + strings.NewReplacer(".", "-", ":", "-").Replace(address)
}

// waitFor polls until done returns true. If ctx ends first, the error includes the last status.
func waitFor(ctx context.Context, done func(ctx context.Context) (bool, string)) error {
	var status string
	if wait.Until(ctx, 100*time.Millisecond, func() (ok bool, _ error) {
		ok, status = done(ctx)
		return ok, nil
	}) != nil {
		return fmt.Errorf("%w; last status: %s", context.Cause(ctx), status)
	}
	return nil
}

// retryEvery is the pause before a step repeats a call that failed.
const retryEvery = 200 * time.Millisecond

func anyError(error) bool { return true }
