package filesync

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/wait"
)

// errOutdated means that a file changed, here or on the peer, while a step was under way, or that
// the peer went away. That is no failure: a new decision follows.
var errOutdated = errors.New("the file has changed meanwhile")

// errOpen means that a step would replace or remove a file that a program has open for writing.
var errOpen = errors.New("the file is open for writing")

const (
	fetchParallel = 16 // files
	minRetry      = 250 * time.Millisecond
	maxRetry      = 8 * time.Second
)

// puller carries out the steps that package replica decides on, for small or for large files.
// The puller for small files looks at all names, and passes the large ones on.
type puller struct {
	*session
	forLarge bool
	retries  map[string]retry
	skipped  []string // in this round, because they are for the other puller
}

// retry delays a step that has failed, as long as it stays the same step.
type retry struct {
	step  replica.Step
	delay time.Duration
	at    time.Time
}

func (r retry) isFor(s replica.Step) bool {
	return r.step.Old == s.Old && r.step.Peer == s.Peer && r.step.New.SameData(s.New.Content)
}

// pull runs a puller until the session ends.
func (s *session) pull(large bool) error {
	p := &puller{session: s, forLarge: large}
	for {
		changed, began := s.engine.changed.next(), time.Now()
		worked, err := p.round()
		if err != nil {
			return err
		}
		if !worked { // many names may wait for the other puller or for a peer: do not spin on them
			_ = wait.Sleep(s.ctx, min(4*time.Since(began), time.Second))
		}
		idle := time.Second
		if len(p.retries) > 0 {
			idle = minRetry
		}
		if wait.SleepOrWake(s.ctx, idle, changed) != nil {
			return s.ctx.Err()
		}
	}
}

// round goes through all names that need a step, in batches.
func (p *puller) round() (worked bool, err error) {
	var todo []string
	var shared bool
	p.with(func(r *replica.Replica) {
		shared = p.isShared(r)
		if todo = p.largeTodo; !p.forLarge {
			r.ExpireBacklogs(time.Now())
			todo = r.Todo()
		}
	})
	if shared {
		if err := p.noteInnerOnce(); err != nil {
			return false, err
		}
	}
	earlier := p.retries
	p.retries, p.skipped = map[string]retry{}, nil
	for len(todo) > 0 && p.ctx.Err() == nil {
		var jobs []*job
		if jobs, todo = p.nextBatch(todo, earlier); len(jobs) == 0 {
			continue
		}
		if err := p.carryOut(jobs); err != nil {
			return false, err
		}
		for _, j := range jobs {
			p.noteResult(j, earlier[j.New.Name])
		}
		worked = true
	}
	if !p.forLarge && !slices.Equal(p.skipped, p.largeTodo) {
		p.update(func(*replica.Replica) { p.largeTodo = p.skipped })
	}
	for name := range earlier {
		if _, fails := p.retries[name]; !fails {
			p.unwritable.set(name, nil)
		}
	}
	return worked, nil
}

// nextBatch takes jobs from the start of todo. New data waits for the next batch if a directory
// above it gets another mode or owner. That directory may be all that protects the temporary file.
func (p *puller) nextBatch(todo []string, earlier map[string]retry) (jobs []*job, rest []string) {
	var bytes int64
	taken := map[string]bool{}  // several files may ask for the same directory
	inodes := map[uint64]bool{} // the step for one hard link voids those for the others
	dirs := map[string]bool{}   // those that get another mode or owner
	var waiting []string        // the names with new data below those
	for rest = todo; len(rest) > 0 && len(jobs)+len(waiting) < batchFiles && bytes < batchBytes; rest = rest[1:] {
		var step replica.Step
		p.with(func(r *replica.Replica) { step = r.Decide(rest[0]) })
		if step.New == nil || taken[step.New.Name] || inodes[step.Old.Inode] {
			continue
		}
		if large := max(step.Old.Size, step.New.Size) >= largeFile; large != p.forLarge {
			p.skipped = append(p.skipped, rest[0])
			continue
		}
		if r := earlier[step.New.Name]; r.isFor(step) && time.Now().Before(r.at) {
			p.retries[step.New.Name] = r
			continue
		}
		if hasNewData(step) && isBelowAny(step.New.Name, dirs) {
			waiting = append(waiting, rest[0])
			continue
		}
		if step.Old.IsDir() && step.New.IsDir() && !step.Old.Equal(step.New.Content) {
			dirs[step.New.Name] = true
		}
		taken[step.New.Name] = true
		if step.Old.State == replica.Present && step.Old.Inode != 0 {
			inodes[step.Old.Inode] = true
		}
		jobs, bytes = append(jobs, &job{Step: step, session: p.session}), bytes+step.Old.Size+step.New.Size
	}
	rest = todo[len(todo)-len(rest)-len(waiting):] // in place, because todo may have millions of names
	copy(rest, waiting)
	return jobs, rest
}

func hasNewData(s replica.Step) bool {
	return s.New.State == replica.Present && (s.Old.State != replica.Present || !s.Old.SameData(s.New.Content))
}

func isBelowAny(name string, dirs map[string]bool) bool {
	for dir := path.Dir(name); len(dirs) > 0 && dir != "."; dir = path.Dir(dir) {
		if dirs[dir] {
			return true
		}
	}
	return false
}

func (p *puller) noteResult(j *job, last retry) {
	name, delay := j.New.Name, minRetry
	if j.aside != "" {
		p.engine.events.record(fmt.Sprintf(
			"%s renamed the directory %q to %q, because a file or a link takes its place. It holds only ignored files; delete it if you do not need them",
			p.engine.opts.Name, p.fullName(name), p.fullName(j.aside)))
	}
	if j.err == nil {
		p.engine.events.step(j.Step, p.fullName(name), j.noVersion)
		return
	}
	if last.isFor(j.Step) {
		delay = min(2*last.delay, maxRetry)
	}
	p.retries[name] = retry{j.Step, delay, time.Now().Add(delay)}
	if errors.Is(j.err, errOpen) {
		p.update(func(r *replica.Replica) { r.NoteOpen(name) })
		return
	}
	outdated := errors.Is(j.err, errOutdated) || errors.Is(j.err, tree.ErrReplaced) || tree.IsMissing(j.err)
	p.with(func(r *replica.Replica) {
		if r.NoteFailure(name, !outdated, time.Now()); outdated {
			r.NoteUnsent(j.Peer, j.Source)
		}
	})
	if outdated {
		p.small.add(name, deep)
	} else {
		p.unwritable.set(name, j.err)
	}
}

// carryOut does a batch in an order that a crash cannot harm: new files and previous versions are
// durable before the renames, and the renames are durable before the index has them. An error
// means that the whole folder fails; each job has its own result.
func (p *puller) carryOut(jobs []*job) error {
	root, err := p.openRoot()
	if err != nil {
		return err
	}
	defer root.Close()
	var group errgroup.Group
	group.SetLimit(fetchParallel)
	for _, j := range jobs {
		j.root = root
		defer j.removeTemp()
		group.Go(func() error { j.err = j.prepare(); return nil })
	}
	_ = group.Wait()
	temps, kept := map[string]bool{}, []string{}
	for _, j := range jobs {
		if kept = append(kept, j.kept...); j.err == nil && j.temp != "" {
			temps[j.temp] = true
		}
	}
	if err := errors.Join(root.Sync(temps), p.versions.Sync(kept...)); err != nil {
		return err
	}
	return p.installAll(root, jobs)
}

func (p *puller) installAll(root *tree.Dir, jobs []*job) error {
	p.writing.Lock()
	defer p.writing.Unlock()
	var entries []*replica.Entry
	touched := map[string]bool{}
	term := p.engine.opts.Term()
	phase := p.phaseOfWrites(term)
	mayBeReplaced := phase == termMinority || phase != termServing && !term.Promoting
	for _, j := range jobs {
		j.inTerm, j.serving = phase != termClosed, term.Serving
		if mayBeReplaced && j.Action == replica.Follow {
			j.New.AfterTerm = firstTermID(term)
		}
	}
	if err := p.notePending(jobs); err != nil {
		return err
	}
	for _, j := range jobs {
		if j.err == nil {
			j.err = j.install()
		}
		if j.err != nil {
			continue
		}
		entries = append(entries, j.New)
		switch j.change() {
		case ownerRepair, metaChange:
			touched[j.New.Name] = true
		case dataChange:
			touched[path.Dir(j.New.Name)] = true
		}
	}
	if err := p.syncChanges(root, touched); err != nil {
		return err
	}
	return p.commit(entries)
}
