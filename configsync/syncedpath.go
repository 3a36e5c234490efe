package configsync

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// pastLength is how many of its predecessors a revision remembers.
const pastLength = 100

// A standby undoes at most maxReverts changes to its files in revertPeriod. An application that
// rewrites its files when it starts would otherwise be restarted without end.
const (
	maxReverts   = 3
	revertPeriod = 10 * time.Minute
)

const localChange = "a change on this node, which is not active"

// state is what a node remembers of one path. It is saved before any file is touched, so that a
// restart finishes the work.
type state struct {
	cluster.ConfigSnapshot
	Pending bool     `json:"pending,omitempty"` // the files must be replaced with the snapshot's
	Due     []string `json:"due,omitempty"`     // units that must load the files after that
	// Replaces describes what the pending snapshot discards, if an operator would miss it.
	Replaces string `json:"replaces,omitempty"`
	// Mergeable says that Touched has every name that the revisions since the last complete install
	// have changed. A difference under any other name is then this node's own, also after a crash.
	Mergeable bool     `json:"mergeable,omitempty"`
	Touched   []string `json:"touched,omitempty"`
	// Forgotten is set only while there is no revision.
	Forgotten forgotten `json:"forgotten,omitzero"`
}

// syncedPath keeps one path equal to its revision.
type syncedPath struct {
	config.EtcPath
	node     string
	settle   time.Duration
	tree     tree
	file     string // holds state
	versions string
	state    state

	wasWritable bool // the sandbox let this process write the path when it started

	seen   files // what the last round has read
	seenAt time.Time
	// activeIn is the epoch in which this node was active, until it has tried to record its last edit.
	// It is not saved: after a power cut, a changed file may be half written.
	activeIn cluster.Epoch
	reverts  []time.Time
	kept     files // the version that was kept last
	keptAt   string
}

// step observes, decides and acts once. It returns the message of an event, or "".
func (p *syncedPath) step(r Round) (string, error) {
	if err := p.markLoaded(r.Loaded); err != nil {
		return "", err
	}
	if !r.Following { // a standby takes whatever the active node has
		r.Offers = slices.DeleteFunc(slices.Clone(r.Offers), func(o cluster.ConfigSnapshot) bool {
			return !o.Revision.NewerThan(p.state.Forgotten.Revision)
		})
	}
	have, err := p.tree.read()
	if err != nil {
		p.seenAt, p.activeIn = time.Time{}, 0
		return "", cmp.Or(p.accept(r.Offers, nil), err) // a pending revision makes elections avoid this node
	}
	if p.seenAt.IsZero() || !have.equal(p.seen) {
		p.seen, p.seenAt = have, time.Now()
	}
	if err := p.accept(r.Offers, have); err != nil {
		return "", err
	}
	differs := !have.equal(p.state.Files)
	if r.Active {
		p.activeIn = r.Epoch
	} else if r.First || !differs || p.state.Pending || len(have) == 0 {
		p.activeIn = 0
	}
	maintained := r.Maintenance != nil // of any unit: a path need not name the units that read it
	switch cluster.DecideConfig(cluster.ConfigObservation{
		Active: r.Active, WasActive: p.activeIn > 0, Following: r.Following && !maintained, Recorded: p.state.Revision.ID != "",
		Pending: p.state.Pending, Differs: differs, Settled: time.Since(p.seenAt) >= p.settle,
	}) {
	case cluster.ConfigRecord:
		event, err := p.record(have)
		if err != nil { // a full disk may have cut the files short, so no successor gets them later
			p.activeIn = 0
		}
		return event, err
	case cluster.ConfigInstall:
		return p.install(have, r.Active, maintained)
	}
	return "", nil
}

func (p *syncedPath) save(s state) error {
	if err := p.writeState(s); err != nil {
		return fmt.Errorf("save the revision in %s: %w", filepath.Dir(p.file), withoutNames(err))
	}
	return nil
}

// withoutNames reduces an error to that of the system call. The names of temporary files and of
// versions change with each attempt, and each new text of a problem is an event.
func withoutNames(err error) error {
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return errno
	}
	return err
}

func (p *syncedPath) writeState(s state) error {
	if err := os.MkdirAll(filepath.Dir(p.file), 0o700); err != nil {
		return err
	}
	if old := p.state.Revision.ID; old != "" && old != s.Revision.ID {
		if err := p.addToHistory(); err != nil {
			return err
		}
	}
	if err := statefile.Write(p.file, s); err != nil {
		return err
	}
	p.state = s
	return flush(filepath.Dir(p.file))
}

// markLoaded notes that units have loaded the installed files.
func (p *syncedPath) markLoaded(units []string) error {
	s := p.state
	s.Due = slices.DeleteFunc(slices.Clone(s.Due), func(unit string) bool {
		return slices.Contains(units, unit) || !slices.Contains(p.Units(), unit)
	})
	if s.Pending || len(s.Due) == len(p.state.Due) {
		return nil
	}
	p.state = s // also if the disk is full, or each round would restart the units again
	return p.save(s)
}

// accept makes the newest offer this node's revision, if it is newer than that.
func (p *syncedPath) accept(offers []cluster.ConfigSnapshot, have files) error {
	best := p.state.ConfigSnapshot
	for _, o := range offers {
		if o.Path == p.Path && o.Revision.ID != "" && o.Revision.NewerThan(best.Revision) {
			best = o
		}
	}
	old := p.state
	if best.Revision.ID == old.Revision.ID {
		return nil
	}
	if err := p.tree.check(best.Files); err != nil {
		return fmt.Errorf("refused %s: %w", best.Revision, err)
	}
	s := state{ConfigSnapshot: best, Pending: true, Due: old.Due}
	if s.Mergeable = old.Revision.ID != "" && (!old.Pending || old.Mergeable); s.Mergeable {
		names := slices.Concat(old.Touched, differingNames(old.Files, best.Files))
		slices.Sort(names)
		s.Touched = slices.Compact(names)
	}
	switch {
	case old.Pending && old.Replaces != localChange:
		s.Replaces = old.Replaces
	case have.hasContent() && !have.equal(old.Files):
		s.Replaces = "this node's own content"
	case old.Revision.ID != "" && !slices.Contains(best.Past, old.Revision.ID):
		s.Replaces = fmt.Sprintf("%s, which %s never had", old.Revision, best.Revision.Node)
	}
	return p.save(s)
}

// record makes the files the next revision.
func (p *syncedPath) record(have files) (string, error) {
	if len(have) == 0 {
		return "", fmt.Errorf("%s does not exist, and the other nodes keep theirs; copy it back, or remove it from understudy.yaml", p.tree.path)
	}
	if err := p.tree.checkOwners(have); err != nil {
		return "", err
	}
	// Otherwise a power cut could damage the files, and the damage would be the next revision.
	if err := p.tree.sync(have); err != nil {
		return "", fmt.Errorf("flush the files to disk: %w", err)
	}
	old := p.state
	kept, err := p.keep(old.Files)
	if err != nil {
		return "", fmt.Errorf("keep the previous version in %s: %w", p.versions, withoutNames(err))
	}
	last, past, epoch := old.Revision, old.Past, p.activeIn
	if last.ID == "" { // the files may have changed long ago, so they must lose to a missed revision
		last, past, epoch = old.Forgotten.Revision, old.Forgotten.Past, 0
	}
	if digest(have) != old.Forgotten.Digest { // unchanged files get their forgotten revision back
		past = append(slices.Clone(past[max(0, len(past)-pastLength):]), last.ID)
		last = last.Next(rand.Text(), p.node, epoch, time.Now().UTC())
	}
	s := state{Due: old.Due}
	s.ConfigSnapshot = cluster.ConfigSnapshot{Path: p.Path, Files: have, Revision: last, Past: past}
	if err := p.save(s); err != nil {
		return "", err
	}
	return fmt.Sprintf("%s recorded revision %d of %s%s", p.node, s.Revision.Number, p.Path, describeChanges(old.Files, have, kept)), nil
}

// install replaces the files with the revision's. In maintenance, it leaves those that the revision
// has not changed.
func (p *syncedPath) install(have files, active, maintained bool) (string, error) {
	s, want := p.state, files(p.state.Files)
	if maintained && s.Mergeable && len(have) > 0 {
		want = p.tree.merge(have, want, s.Touched)
	}
	if have.equal(want) && len(s.Due) == 0 { // the files were equal from the start
		return "", p.save(state{ConfigSnapshot: s.ConfigSnapshot})
	}
	if !s.Pending {
		s.Replaces, s.Mergeable = localChange, true // maintenance may begin before it is undone
	}
	if !s.Pending || !slices.Equal(s.Due, p.Units()) {
		s.Pending, s.Due = true, p.Units()
		if err := p.save(s); err != nil {
			return "", err
		}
	}
	p.reverts = slices.DeleteFunc(p.reverts, func(at time.Time) bool { return time.Since(at) > revertPeriod })
	if s.Replaces == localChange && !active && len(p.reverts) >= maxReverts {
		return "", errors.New("something keeps changing the files on this node; stop that, and restart understudy-config-helper")
	}
	kept, err := p.replaceFiles(have, want)
	if err != nil {
		return "", err
	}
	if s.Replaces == localChange {
		p.reverts = append(p.reverts, time.Now())
	}
	event := fmt.Sprintf("%s installed %s of %s", p.node, s.Revision, p.Path)
	if !want.equal(s.Files) {
		event += "; its changes to other files stay, but it replaced what the revision changes"
	} else if s.Replaces != "" {
		event += " in place of " + s.Replaces
	}
	return event + describeChanges(have, want, kept), p.save(state{ConfigSnapshot: s.ConfigSnapshot, Due: s.Due})
}

// replaceFiles keeps a copy of have, and writes want. It returns the path of the copy.
func (p *syncedPath) replaceFiles(have, want files) (kept string, err error) {
	if err := cmp.Or(p.tree.checkOwners(want), p.tree.checkWriters(have, want)); err != nil {
		return "", err
	}
	if kept, err = p.keep(have); err != nil {
		return "", fmt.Errorf("keep the previous version in %s: %w", p.versions, withoutNames(err))
	}
	if err = p.tree.write(have, want); errors.Is(err, syscall.EROFS) && p.wasWritable && !p.tree.isWritable() {
		err = errStaleSandbox
	} else if errors.Is(err, syscall.EROFS) {
		err = fmt.Errorf("%w; run 'understudy install-permissions', and restart understudy-config-helper", err)
	}
	if err != nil {
		return "", err
	}
	if p.seen, err = p.tree.read(); err == nil && !p.seen.equal(want) {
		err = errors.New("the files differ from what was just written; check that each owner and group has only one name")
	}
	return kept, err
}

// describeChanges names the files that differ between two versions, and the copy of the old one.
func describeChanges(old, now files, kept string) string {
	const most = 5
	var names []string
	for _, name := range differingNames(old, now) {
		if _, stays := now.find(name); !stays {
			names = append(names, name+" deleted")
		} else if name != "." {
			names = append(names, name)
		}
	}
	text := ""
	if len(names) > 0 {
		text = " (" + strings.Join(logs.CutList(names, most), ", ") + ")"
	}
	if kept != "" {
		text += "; the previous version is " + kept
	}
	return text
}

func (p *syncedPath) status(problem error) cluster.ConfigStatus {
	s := cluster.ConfigStatus{Path: p.Path, Revision: p.state.Revision, Pending: p.state.Pending}
	if !s.Pending {
		s.Due, s.Changed = p.state.Due, !p.seen.equal(p.state.Files)
	}
	if problem != nil {
		s.Problem = strings.ReplaceAll(problem.Error(), "\n", "; ")
	}
	return s
}
