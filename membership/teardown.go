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
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/services"
)

// ErrNotLast is returned by Teardown while the cluster has other members.
var ErrNotLast = errors.New("the cluster has other members")

// Remains is what an operator must know after Teardown, even after one that has failed.
type Remains struct {
	Dirs     []string // divergence exports and file versions
	Warnings []string // about what force has skipped
}

// Teardown undoes the cluster setup on the last member, or on a removed one. It keeps the folders
// and the database, and restores PostgreSQL's original configuration. On the last member it then
// starts PostgreSQL. It also keeps divergence exports and file versions.
//
// A host that has leftovers but no record counts as removed, because its cluster may be alive.
// Teardown also stops the application there, on a runner, and on a removed manager that has not
// noticed its removal. The Consul agent of a removed host leaves the cluster.
//
// force skips the checks for other members and for a minority's writes, and may skip a
// database that does not start. Teardown is safe to repeat until it succeeds.
func Teardown(ctx context.Context, h *node.Host, force bool, show Progress) (left Remains, err error) {
	rec := &h.Record
	hasRecord := rec.Node.Name != ""
	if !hasRecord && !HasLeftovers(h) {
		return left, node.ErrNotMember
	}
	free, err := lockHost(h)
	if err != nil {
		return left, err
	}
	defer free()
	steps := []step{{"stop the daemons", func(ctx context.Context) error { return stopDaemons(ctx, h) }}}
	if hasRecord {
		err = beginTeardown(ctx, h, force)
		if (rec.Removed || force) && consulRuns(ctx, h) {
			steps = []step{
				{"stop the daemons", func(ctx context.Context) error { return stopDaemons(ctx, h, consulUnit) }},
				{"leave Consul", func(ctx context.Context) error { return leaveConsul(ctx, h, force) }},
				{"stop Consul", func(ctx context.Context) error { return stopDaemons(ctx, h) }},
			}
		}
	} else {
		err = assumeRemoved(h)
	}
	if err != nil {
		return left, err
	}
	// The application stops after handler-runner, which would start it again.
	if rec.Unnoticed && rec.Node.Kind == cluster.Manager || rec.Node.Kind == cluster.Runner {
		steps = slices.Insert(steps, 1, step{"stop the application", func(ctx context.Context) error { return stopApplication(ctx, h) }})
	}
	if err := checkNoMinorityWrites(h); force && err != nil {
		left.Warnings = append(left.Warnings, fmt.Sprintf("%v; dump the database before you empty this host; %s", err, seeSaveWrites))
	}
	if err := runAll(ctx, append(steps, []step{
		{"restore PostgreSQL's configuration", func(ctx context.Context) error { return restorePostgres(ctx, h, force, &left) }},
		{"delete understudy's files", func(context.Context) error { return sweep(h) }},
	}...), show); err != nil {
		return left, err
	}
	left.Dirs = kept(h)
	if rec.Node.Kind == cluster.Manager && !rec.Removed {
		if err := h.Units().Start(ctx, h.Config.Postgres.Unit); err != nil {
			return left, err
		}
	}
	return left, errors.Join(remove(h.Layout.Membership()), remove(h.Layout.Membership()+".busy"), remove(h.Layout.Membership()+".lock"))
}

const teardown = "teardown" // of Record.Command

// beginTeardown records the teardown, unless an earlier attempt has done so. It records a removal
// before anything stops, because a later attempt may not learn of it again.
func beginTeardown(ctx context.Context, h *node.Host, force bool) error {
	if h.Record.Command == teardown {
		return nil
	}
	// A server that cannot read its tombstone may be needed for a quorum, so that case needs force.
	if !h.Record.Removed && (force && hasHeardOfRemoval(ctx, h) || hasTombstone(ctx, h)) {
		h.Record.Removed, h.Record.Unnoticed = true, true
	}
	if err := mayTearDown(ctx, h, force); err != nil {
		return err
	}
	h.Record.Command, h.Record.Done = teardown, nil
	return h.Record.Save(h.Layout.Membership())
}

// HasLeftovers reports whether a host without a record has something for Teardown to remove.
func HasLeftovers(h *node.Host) bool { return h.HasLostState() || wasManager(h) }

// wasManager reports whether the host has a file that only a manager gets.
func wasManager(h *node.Host) bool {
	return slices.ContainsFunc([]string{h.Certs.CAKeyFile(), h.PostgresDropIn(), pgrepl.StaticFile(h.Config.Postgres.ConfigFile)}, func(file string) bool {
		_, err := os.Stat(file)
		return err == nil
	})
}

// assumeRemoved treats a host without a record as a removed node. It does not save that record:
// the daemons that systemd keeps restarting would run with it.
func assumeRemoved(h *node.Host) error {
	h.Record = node.Record{Removed: true, Unnoticed: true, Node: cluster.Node{Name: "unknown", Address: "127.0.0.1", Kind: cluster.Runner}}
	if !wasManager(h) {
		return nil // leave its PostgreSQL alone
	}
	h.Record.Node.Kind = cluster.Manager
	return h.Config.Postgres.Detected.Doubt
}

// stopApplication stops the application's units, as a node does when it learns of its removal.
func stopApplication(ctx context.Context, h *node.Host) error {
	units := h.Units()
	for _, u := range slices.Backward(h.Config.Services.Units()) {
		if err := units.Stop(ctx, u); err != nil && !errors.Is(err, services.ErrUnknownUnit) {
			return err
		}
	}
	return nil
}

// mayTearDown fails if the cluster has other members, or lacks the writes of this removed node.
func mayTearDown(ctx context.Context, h *node.Host, force bool) error {
	if force {
		return nil
	}
	if h.Record.Removed {
		return checkSafeToDeleteState(h)
	}
	var view cluster.View
	reg, err := h.Registry()
	if err == nil {
		defer reg.Close()
		view, err = registry.RetryRead(ctx, reg.Store.View)
	}
	if err != nil {
		return fmt.Errorf("list the other members: %w; "+
			"if this node was removed, or their hosts are permanently lost, add --force to skip this check", err)
	}
	return checkIsLast(view, h.Record.Node.Name)
}

// checkIsLast fails if the cluster has a member other than self.
func checkIsLast(view cluster.View, self string) error {
	others := slices.DeleteFunc(slices.Sorted(maps.Keys(view.Nodes)), func(name string) bool { return name == self })
	if len(others) == 0 {
		return nil
	}
	advice := fmt.Sprintf("To take only this host out, first run 'understudy cluster nodes remove %s' on a manager", self)
	if slices.Equal(view.Managers(), []string{self}) {
		advice = "This is its only manager, so join another one before you take this host out"
	}
	return fmt.Errorf(`%w: %s. %s. To end the whole cluster, see "Take a cluster apart" in docs/guides/remove.md`,
		ErrNotLast, strings.Join(others, ", "), advice)
}

// hasTombstone reports whether Consul says that this host was removed. A removal leaves only
// handler-runner's token.
func hasTombstone(ctx context.Context, h *node.Host) bool {
	reg, err := h.As(registry.HolderHandlerRunner).Registry()
	if err != nil {
		return false
	}
	defer reg.Close()
	removed, _ := reg.Store.HasTombstone(ctx, h.Record.Node.Name) // mayTearDown reports a Consul that fails
	return removed
}

// hasHeardOfRemoval reports whether handler-runner has learned of this host's removal, or a member
// says so now. It needs no Consul, which a new gossip key closes to a removed host.
func hasHeardOfRemoval(ctx context.Context, h *node.Host) bool {
	view, _ := statefile.Read[cluster.View](h.Layout.LastView()) // empty if there is none
	if _, removed := view.Removed[h.Record.Node.Name]; removed {
		return true
	}
	peers, err := h.Peers()
	return err == nil && slices.ContainsFunc(view.Voters(), func(name string) bool {
		ctx, cancel := context.WithTimeout(ctx, answerTimeout)
		defer cancel()
		return name != h.Record.Node.Name && errors.Is(peers.Ping(ctx, view.Nodes[name]), cluster.ErrRemoved)
	})
}

func consulRuns(ctx context.Context, h *node.Host) bool {
	s, err := h.Units().State(ctx, consulUnit)
	return err == nil && s.Active == cluster.Yes
}

// leaveConsul gives up this host's vote. A server that only stops still counts toward the quorum.
func leaveConsul(ctx context.Context, h *node.Host, force bool) error {
	reg, err := h.As(registry.HolderHandlerRunner).Registry()
	if err == nil {
		defer reg.Close()
		err = reg.Agent.Leave(ctx)
	}
	switch {
	case err == nil:
		return nil
	case force:
		return fmt.Errorf("%w: %s; if the cluster runs on, it may still count this host's vote", ErrSkipped, err.Error())
	}
	return fmt.Errorf("%w; repeat the command, or add --force to stop Consul anyway", err)
}

// stopDaemons stops and disables the daemons. consul-watcher stops before handler-runner, or its
// dead man's switch would treat that stop as a failure. check-runner stops after both, or its
// expired checks would fence the node.
func stopDaemons(ctx context.Context, h *node.Host, except ...string) error {
	units := h.Units()
	order := slices.DeleteFunc(packaging.Daemons(), func(u string) bool { return slices.Contains(except, u) })
	slices.SortStableFunc(order, func(a, b string) int { return stopRank(a) - stopRank(b) })
	for _, u := range order {
		if err := errors.Join(units.Disable(ctx, u), units.Stop(ctx, u)); err != nil {
			return err
		}
	}
	for _, user := range h.Config.Jobs.Users() {
		// They may never have started. An executor that stays would keep its socket from starting again.
		socket := packaging.JobsSocket(user)
		_ = units.Stop(ctx, socket)
		_ = units.Stop(ctx, strings.TrimSuffix(socket, ".socket")+".service")
	}
	return nil
}

// stopRank orders our units for stopping. A unit stops after those that need it.
func stopRank(unit string) int {
	return slices.Index([]string{watcherUnit, handlerUnit, checkUnit, helperUnit, keeperUnit, consulUnit}, unit)
}

// restorePostgres restores the original configuration of PostgreSQL and its unit.
func restorePostgres(ctx context.Context, h *node.Host, force bool, left *Remains) error {
	if h.Record.Node.Kind != cluster.Manager {
		return nil
	}
	if err := h.Units().Stop(ctx, h.Config.Postgres.Unit); err != nil {
		return err
	}
	pg, err := h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	if h.Record.Removed {
		if err := pg.Setup.DisableAutoStart(); err != nil {
			return err
		}
	}
	err = pg.Setup.Release(ctx)
	switch expendable := isExpendable(err, h.Record.Removed); {
	case expendable && force:
		left.Warnings = append(left.Warnings, fmt.Sprintf("%v; it keeps understudy's roles and replication slots, and stays stopped", err))
		err = abandonDatabase(h, pg.Setup)
	case expendable:
		err = fmt.Errorf("%w; add --force to leave it as it is", err)
	}
	if err != nil {
		return err
	}
	if err := uninstallDropIns(h); err != nil {
		return err
	}
	// Enable and Disable also reload systemd.
	if h.Record.Removed {
		return h.Units().Disable(ctx, h.Config.Postgres.Unit)
	}
	return h.Units().Enable(ctx, h.Config.Postgres.Unit)
}

// isExpendable reports whether Release failed on a database that does not start, and that no new
// cluster should need: a removed node's, or an unfinished copy. Any other must be repaired first.
func isExpendable(err error, removed bool) bool {
	return errors.Is(err, pgrepl.ErrNoStart) && (removed || errors.Is(err, pgrepl.ErrRewinding) || errors.Is(err, pgrepl.ErrRecovering))
}

// abandonDatabase removes understudy's settings from a database that does not start. The host first
// records itself as removed, so that not even a repeated teardown enables or starts that database.
func abandonDatabase(h *node.Host, setup *pgrepl.Setup) error {
	if !h.Record.Removed {
		h.Record.Removed = true
		if err := h.Record.Save(h.Layout.Membership()); err != nil {
			return err
		}
	}
	if err := setup.DisableAutoStart(); err != nil {
		return err
	}
	return setup.ReleaseFiles()
}

// sweep deletes understudy's files, except the record of this teardown and the data in keptDirs.
func sweep(h *node.Host) error {
	l := h.Layout
	if err := errors.Join(h.DeleteKeys(), deleteIndex(h)); err != nil {
		return err
	}
	for _, old := range []string{
		l.ConsulData(), l.Handler(), l.Handler() + ".spare", l.LastView(), l.Members(), l.Removed(), l.Polkit(),
		l.ConfigRevisions(), l.ConfigHelper(),
		l.Jobs(), l.JobRunnerSocket(), l.Vitals(), l.MonitorSocket(), l.BootWaitOver(), l.BootID(),
		l.Verdict(), l.Files(), l.FileSyncSocket(), l.Storage(), l.Services(), // the helper's socket is systemd's
		l.Deadman(), deadman.Switch(l.Deadman()).Spare(), l.Fence(),
	} {
		if err := os.RemoveAll(old); err != nil {
			return fmt.Errorf("delete %s: %w", old, err)
		}
	}
	for _, f := range h.Config.Files {
		id, err := folders.ID(l.Root, f.Path)
		if err != nil {
			return err
		}
		if err := folders.Forget(f.Path, id); err != nil {
			return err
		}
	}
	for _, dir := range []string{l.Divergence(), l.FileSync(), l.ConfigVersions()} {
		removeEmpty(dir)
	}
	return remove(l.OperatorToken()) // last: on a host without a record, it shows that work is left
}

// deleteIndex deletes file-sync's state, except the versions. The user understudy can replace that
// folder with a link. Like file-sync, deleteIndex does not follow it.
func deleteIndex(h *node.Host) error {
	path := h.Layout.FileSync()
	dir, err := os.OpenFile(path, os.O_RDONLY|syscall.O_DIRECTORY|syscall.O_NOFOLLOW, 0)
	if tree.IsMissing(err) {
		return nil
	}
	if err == nil {
		defer dir.Close()
		opened := fmt.Sprint("/proc/self/fd/", dir.Fd())
		err = errors.Join(os.RemoveAll(opened+"/index"), os.RemoveAll(opened+"/folders"))
	}
	if err != nil {
		return fmt.Errorf("delete the index in %s: %w", path, err)
	}
	return nil
}

// keptDirs returns the directories that may hold the only copy of some data.
func keptDirs(h *node.Host) []string {
	return []string{h.Layout.Divergence(), filepath.Join(h.Layout.FileSync(), "versions"), h.Layout.ConfigVersions()}
}

// kept returns the directories of exports and previous versions that still exist.
func kept(h *node.Host) (left []string) {
	for _, dir := range keptDirs(h) {
		if _, err := os.Stat(dir); err == nil {
			left = append(left, dir)
		}
	}
	return left
}

// removeEmpty deletes the directories in dir that have no file at any depth, and then dir if it is
// empty. The others stay whole: a copy of the data directory needs its empty directories. Other
// users can write there, so it follows no link at dir or below.
func removeEmpty(dir string) {
	parent, err := tree.Open(filepath.Dir(dir))
	if err != nil {
		return
	}
	defer parent.Close()
	top, err := parent.Sub(filepath.Base(dir))
	if err != nil {
		return
	}
	defer top.Close()
	names, _ := top.List(".")
	for _, name := range names {
		if !hasFile(top, name) {
			removeEmptyIn(top, name)
		}
	}
	_ = syscall.Rmdir(dir) // fails unless it is an empty directory
}

// hasFile reports whether name, or anything below it, is not a readable directory.
func hasFile(parent *tree.Dir, name string) bool {
	dir, err := parent.Sub(name)
	if err != nil {
		return true
	}
	defer dir.Close()
	names, err := dir.List(".")
	return err != nil || slices.ContainsFunc(names, func(child string) bool { return hasFile(dir, child) })
}

func removeEmptyIn(parent *tree.Dir, name string) {
	dir, err := parent.Sub(name)
	if err != nil {
		return // a file or a link
	}
	defer dir.Close()
	names, _ := dir.List(".")
	for _, child := range names {
		removeEmptyIn(dir, child)
	}
	_ = syscall.Rmdir(filepath.Join(parent.ProcPath(), name)) // fails unless it is an empty directory
}

func remove(file string) error {
	if err := os.Remove(file); err != nil && !os.IsNotExist(err) {
		return fmt.Errorf("delete %s: %w", file, err)
	}
	return nil
}
