package backup

import (
	"os/exec"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster/backups"
)

func TestOldBackupsStayWhileSomebodyReads(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.6"), t.Context()
	n.repo.saveFiles(t, time.Now().Add(-16*day))
	n.repo.saveFiles(t, time.Now().Add(-15*day))
	contents := n.repo.mustList(t)
	contents.Database.Backups = []backups.BaseBackup{{Ended: time.Now()}}
	expire := func(when string, want int) {
		t.Helper()
		n.update(t, func(s *backups.State) { s.Claim(backups.Files, "a", n.task.view, time.Now()) })
		must(t, n.expireUnlessInUse(ctx, n.repo, contents, n.task))
		if got := len(n.repo.mustList(t).Files); got != want {
			t.Fatalf("%s: %d backups are left, want %d", when, got, want)
		}
	}
	release := AnnounceReader(ctx, n.reg, func(string) { t.Error("the reader waits, although nothing is being deleted") })
	expire("during a restore", 2)
	release()
	n.update(t, func(s *backups.State) { s.ReaderSeen = s.ReaderSeen.Add(-backups.ReaderTTL) })
	expire("after the restore", 1)

	// That run has not ended yet, so the next reader waits for it.
	waits := 0
	n.update(t, func(s *backups.State) { s.Change(backups.Files, func(run *backups.Run) { run.Seen = time.Now() }) })
	AnnounceReader(ctx, n.reg, func(string) {
		waits++
		n.update(t, func(s *backups.State) { s.Change(backups.Files, func(run *backups.Run) { run.Seen = time.Time{} }) })
	})()
	if waits != 1 {
		t.Errorf("the reader has waited %d times for the deletion, want once", waits)
	}
}

// A host that dies during a backup leaves such a lock too.
func TestALockPutsOffTheDeletionButNotForEver(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.61"), t.Context()
	n.repo.saveFiles(t, time.Now().Add(-16*day))
	n.repo.saveFiles(t, time.Now().Add(-15*day))
	contents := n.repo.mustList(t)
	contents.Database.Backups = []backups.BaseBackup{{Ended: time.Now()}}

	// This restic keeps its lock until its input ends.
	files := n.repo.Files
	other := exec.Command(restic.Program, "backup", "--stdin", "--no-cache", "--repo="+files.Location)
	other.Env, other.SysProcAttr = []string{"RESTIC_PASSWORD=" + files.Key}, files.User.Attr()
	other.SysProcAttr.Pdeathsig = 0 // the end of its input ends it
	input, err := other.StdinPipe()
	must(t, err)
	defer input.Close()
	must(t, other.Start())
	_, err = input.Write(make([]byte, 2<<20)) // more than a pipe holds, so restic has its lock
	must(t, err)

	must(t, n.expireUnlessInUse(ctx, n.repo, contents, n.task))
	n.update(t, func(s *backups.State) { s.LockedSince = s.LockedSince.Add(-backups.LockedFor) })
	if err := n.expireUnlessInUse(ctx, n.repo, contents, n.task); !restic.IsLocked(err) {
		t.Errorf("after a day: got %v, want an error that names the lock", err)
	}

	must(t, input.Close())
	must(t, other.Wait())
	must(t, n.expireUnlessInUse(ctx, n.repo, contents, n.task))
	if got := len(n.repo.mustList(t).Files); got != 1 {
		t.Errorf("%d backups are left, want 1", got)
	}
	if state, err := n.reg.Backups.Get(ctx); err != nil || !state.LockedSince.IsZero() {
		t.Errorf("got %v, %v; want the next lock to get a whole day", state.LockedSince, err)
	}
}
