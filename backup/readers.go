package backup

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

// Deleting a backup of files also moves the data of the others, so a reader fails meanwhile.
// Readers announce themselves in Consul. restic's own lock would need a repository that is not full
// and not read-only.

// AnnounceReader keeps the cluster from deleting old backups of files until release is called. It
// first waits for a deletion that is under way, for at most filesTimeout. It never fails, because a
// restore must also work without Consul. reg may be nil.
func AnnounceReader(ctx context.Context, reg *registry.Client, progress func(string)) (release func()) {
	if reg == nil {
		return func() {}
	}
	ctx, stop := context.WithCancel(ctx)
	for end := time.Now().Add(filesTimeout); sendReaderHeartbeat(ctx, reg).IsDeleting(time.Now()) && time.Now().Before(end); {
		progress("waiting until old backups are deleted")
		_ = wait.Sleep(ctx, tick) // sendReaderHeartbeat fails if ctx has ended
	}
	var renewing sync.WaitGroup
	renewing.Go(func() {
		for wait.Sleep(ctx, backups.ReaderTTL/10) == nil {
			sendReaderHeartbeat(ctx, reg)
		}
	})
	return func() { stop(); renewing.Wait() }
}

// sendReaderHeartbeat returns the zero state if it fails.
func sendReaderHeartbeat(ctx context.Context, reg *registry.Client) backups.State {
	ctx, cancel := context.WithTimeout(ctx, backups.HeartbeatEvery)
	defer cancel()
	state, err := reg.Backups.Update(ctx, func(s *backups.State) { s.ReaderSeen = time.Now() })
	if err != nil {
		return backups.State{}
	}
	return state
}

// expireUnlessInUse is the last step of the task Files. If somebody reads, or has locked the
// repository, a later run deletes.
func (r *runner) expireUnlessInUse(ctx context.Context, repo *Repository, c Contents, t task) error {
	var mayDelete bool
	if _, err := r.reg.Backups.Update(ctx, func(s *backups.State) { mayDelete = s.BeginDeleting(time.Now()) }); err != nil || !mayDelete {
		return err
	}
	failure := repo.expireFiles(ctx, c, t.progress)
	var mayWait bool
	_, err := r.reg.Backups.Update(ctx, func(s *backups.State) { mayWait = s.NoteLock(restic.IsLocked(failure), time.Now()) })
	if mayWait {
		return err
	}
	return cmp.Or(failure, err)
}
