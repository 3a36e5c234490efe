package restore

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

func (j *job) switchDatabase(ctx context.Context) error {
	if err := j.checkCluster(ctx); err != nil {
		return err
	}
	if j.lacksDatabase() {
		return fmt.Errorf("%s was deleted; the restore prepares it again when you continue", j.preparedDir())
	}
	if err := j.advance(ctx, cluster.RestoreDatabase); err != nil {
		return err
	}
	// Until handler-runner knows of the pause, it would replace the restored database with a clone.
	if err := j.poll(ctx, func(view cluster.View, own cluster.Report) (bool, error) {
		return own.Paused && (own.State != cluster.Rejoining || !view.Leader.Held), nil
	}); err != nil {
		return err
	}
	return j.replaceDatabase(ctx)
}

// poll calls done with the cluster's state and this node's report, until it returns true.
func (j *job) poll(ctx context.Context, done func(cluster.View, cluster.Report) (bool, error)) error {
	return wait.Until(ctx, poll, func() (bool, error) {
		view, err := j.view(ctx)
		own, ok := j.report(ctx, j.Record.Node)
		switch r := view.Restore(); {
		case err != nil || !ok:
			j.Show.Tick("waiting for Consul and handler-runner on " + j.self())
			return false, nil
		case r == nil || r.Node != j.self():
			return false, errors.New("the restore was canceled or replaced by another one")
		}
		j.Show.Tick(fmt.Sprintf("%s is %s: %s", j.self(), own.State, own.Reason))
		return done(view, own)
	})
}

// becomeActive elects this node. No election could, because the former active node may still hold
// the lock. After a failover to a standby that has the restored database, it asks for a hand-over.
func (j *job) becomeActive(ctx context.Context) error {
	return j.poll(ctx, func(view cluster.View, own cluster.Report) (bool, error) {
		active, hasActive := view.Active()
		isElected := view.Elected.Node == j.self() && view.Elected.MaxTimeline >= j.Timeline
		var err error
		switch switching := view.Restore().Step == cluster.RestoreDatabase; {
		case switching && isElected:
			return false, j.advance(ctx, cluster.RestoreFiles)
		case switching && own.Position.Timeline < j.Timeline:
			err = j.Units().Start(ctx, j.Config.Postgres.Unit) // a paused node does not
		case switching:
			_, err = j.Registry.Store.SetElected(ctx, view, cluster.Assignment{Node: j.self(), Epoch: max(view.Elected.Epoch+1, own.Promise),
				Reason: "it has the restored database", By: "restore", At: time.Now(), MaxTimeline: own.Position.Timeline})
		case hasActive && active.Name != j.self() && !view.IsUndone(view.Leader.Timeline):
			err = j.Peers.SetActive(ctx, active, api.SetActiveRequest{Node: j.self(), Why: "a restore continues there"})
		default:
			return own.Open && own.Position.Timeline > j.Timeline, nil
		}
		if err != nil {
			j.Show.Tick(err.Error())
		}
		return false, nil
	})
}

// switchFiles replaces the files while this node is active. It repeats that if the node was not
// active all the time, because file-sync reverts changes on a standby.
func (j *job) switchFiles(ctx context.Context) error {
	for {
		if err := j.becomeActive(ctx); err != nil {
			return err
		}
		before, _ := j.report(ctx, j.Record.Node)
		err := j.replaceSyncedFiles(ctx)
		if after, _ := j.report(ctx, j.Record.Node); after.Open && before.Open && after.Epoch == before.Epoch {
			return err
		}
	}
}

// replaceSyncedFiles first supersedes the present files. Otherwise a former active node that is off
// now would replace restored files with its unsent changes when it returns.
func (j *job) replaceSyncedFiles(ctx context.Context) error {
	if len(j.Config.Files) == 0 {
		return j.replaceFiles(ctx)
	}
	if err := askFileSync(ctx, func(ctx context.Context) error { return j.Peers.SupersedeFiles(ctx, j.Record.Node) }); err != nil {
		return err
	}
	if err := j.replaceFiles(ctx); err != nil {
		return err
	}
	return j.confirmRemovals(ctx)
}

// askFileSync gives file-sync some time to start, and to learn that this node is active. A call
// that file-sync works on has no limit, because it first hashes all files that have changed.
func askFileSync(ctx context.Context, ask func(context.Context) error) error {
	return wait.RetryIf(ctx, 5*poll, stopTimeout, func(error) bool { return true }, func() error { return ask(ctx) })
}

// confirmRemovals keeps file-sync from holding what the restore has removed.
func (j *job) confirmRemovals(ctx context.Context) error {
	for _, folder := range j.folders() {
		j.Show.Tick("file-sync reads " + string(folder))
		if err := askFileSync(ctx, func(ctx context.Context) error {
			_, err := j.Peers.DecideRemoval(ctx, j.Record.Node, folder, true)
			return err
		}); err != nil {
			return err
		}
	}
	return nil
}

// waitForStandbys waits until every member that answers has the restored database and files.
func (j *job) waitForStandbys(ctx context.Context) error {
	replaced := time.Now()
	return j.waitForMembers(ctx, func(r cluster.Report) string { return j.describeLag(r, replaced) })
}

// describeLag says what a member still lacks, or returns "". After a failover, the active node may
// lack the restored files too.
func (j *job) describeLag(r cluster.Report, replaced time.Time) string {
	switch {
	case r.State == cluster.WitnessState || r.Open && r.Node == j.self():
		return ""
	case !r.Open && r.State != cluster.RunnerState && (!r.Streaming || r.Position.Timeline < j.Timeline):
		return "is " + string(r.State) + "; --skip-standbys starts the application without waiting"
	case r.Files.Complete != cluster.Yes || !j.hasSentFiles(r, replaced):
		return "lacks files; --skip-standbys starts the application without waiting"
	}
	return ""
}

// hasSentFiles reports whether this node's file-sync has found, since a time, that a member lacks
// nothing. That member's own report may be from before it heard of the restored files.
func (j *job) hasSentFiles(to cluster.Report, since time.Time) bool {
	if len(j.Config.Files) == 0 || to.Node == j.self() {
		return true
	}
	own, err := j.Files()
	if err != nil || own.At.Before(since) {
		return false
	}
	if !maps.EqualFunc(own.Folders, to.Files.Folders, slices.Equal) {
		return true // it would lack for ever what only it ignores
	}
	// confirmRemovals has had the restored files hashed. Another file may never stop changing.
	lag, compared := own.Peers[to.Node]
	return compared && lag.Changes == lag.Unhashed
}
