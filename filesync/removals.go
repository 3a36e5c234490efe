package filesync

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/internal/wait"
)

// followRemovals confirms or holds removals until the session ends.
func (s *session) followRemovals() error {
	const every = time.Second / 4
	for s.ctx.Err() == nil {
		changed, began := s.engine.changed.next(), time.Now()
		if err := s.confirmEarly(); err != nil {
			return err
		}
		if err := s.judgeDueRemovals(); err != nil {
			return err
		}
		_ = wait.Sleep(s.ctx, min(time.Since(began), every)) // a large index is slow to search
		_ = wait.SleepOrWake(s.ctx, every, changed)
	}
	return s.ctx.Err()
}

// confirmEarly confirms the removals that need not wait to be judged with the later ones.
func (s *session) confirmEarly() error {
	unjudged := s.unjudged()
	if len(unjudged) == 0 {
		return nil
	}
	if err := s.scanEarlierChanges(s.ctx); err != nil {
		return err
	}
	unjudged = s.withoutOldNames(unjudged)
	// Unlike decide, this wakes nobody if nothing is confirmed. It would wake its own caller.
	s.writing.Lock()
	defer s.writing.Unlock()
	var entries []*replica.Entry
	s.with(func(r *replica.Replica) { entries = r.ConfirmEarly(unjudged, time.Now()) })
	return s.commit(entries)
}

// scanEarlierChanges returns when the index has all changes so far, also those of large files. That
// also shows whether an rm -r is under way. A file that moves meanwhile needs another scan.
func (s *session) scanEarlierChanges(ctx context.Context) error {
	before := s.watcher.countVanished()
	err := s.flush(ctx)
	if err == nil && s.watcher.countVanished() != before {
		err = s.flush(ctx)
	}
	if err != nil {
		return fmt.Errorf("the scan has not finished: %w", err)
	}
	return s.check()
}

func (s *session) judgeDueRemovals() error {
	var due bool
	s.with(func(r *replica.Replica) { due = r.RemovalsDue(time.Now()) })
	if !due {
		return nil
	}
	return s.judgeRemovals(s.ctx, s.unjudged())
}

func (f *folder) unjudged() (list []*replica.Entry) {
	f.with(func(r *replica.Replica) { list = r.Unjudged() })
	return list
}

// judgeRemovals confirms or holds these removals, unless that depends on later ones.
func (s *session) judgeRemovals(ctx context.Context, unjudged []*replica.Entry) error {
	if len(unjudged) > 0 {
		if err := s.scanEarlierChanges(ctx); err != nil {
			return err
		}
	}
	unjudged = s.withoutOldNames(unjudged)
	return s.decide(func(r *replica.Replica) []*replica.Entry { return r.JudgeRemovals(unjudged, time.Now()) })
}

// waitUntilJudged returns when these removals are confirmed or held, or this node can
// no longer confirm them. It does not hurry the judgement, or frequent waits would let a mass
// removal through in parts. Nor does it wait during a hold, which takes in all later removals.
// It overwrites the slice.
func (f *folder) waitUntilJudged(ctx context.Context, unjudged []*replica.Entry) error {
	var problem error
	err := f.engine.changed.waitFor(ctx, func() (done bool) {
		f.with(func(r *replica.Replica) {
			// Look at all names each time: one that is done may soon be created and removed again.
			unjudged = slices.DeleteFunc(unjudged, func(e *replica.Entry) bool { return r.Get(e.Name).State != replica.Removing })
			problem = f.problem
			done = problem != nil || len(unjudged) == 0 || r.Held() > 0 || !r.IsActive()
		})
		return done
	})
	if err != nil {
		return fmt.Errorf("its removals are not confirmed yet: %w", err)
	}
	return problem
}
