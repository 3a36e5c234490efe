package filesync

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/internal/logs"
)

const (
	// trustFor is how long a comparison counts after the active node fell silent. The election
	// that follows its death needs to know who has all files.
	trustFor = 10 * time.Second
	// lateAfter is the lag from which a peer is worth an event.
	lateAfter = 10 * time.Second
	// warnOfLostIndexFor is how long a successor warns after the former active node came back
	// without its index. That node can never prove that it has sent everything.
	warnOfLostIndexFor = time.Hour

	// maxQuotedName and maxText limit the names and the texts in a report, which other nodes read
	// only up to 1 MiB. A name may have 32 KB, and JSON can make it six times as long.
	maxQuotedName = 500
	maxText       = 4000
)

// comparison is how this node and a peer differ, over all folders.
type comparison struct {
	here, there   cluster.FilesLag // what this node lacks, and what the peer lacks
	ready, runner bool
}

// comparePeers returns the peers whose index is known for every folder.
func (e *Engine) comparePeers() map[string]comparison {
	peers, now := map[string]comparison{}, time.Now()
	for name := range e.network.all() {
		c, compared := comparison{ready: true}, true
		for _, f := range e.folders {
			f.with(func(r *replica.Replica) {
				p := r.Peer(name)
				if compared = compared && p.Compared(); compared {
					here, there := p.Lag(now)
					c = comparison{c.here.Add(here), c.there.Add(there), c.ready && p.Ready(), p.Runner}
				}
			})
		}
		if compared {
			peers[name] = c
		}
	}
	return peers
}

// Report describes how complete this node's folders are.
func (e *Engine) Report() cluster.FilesReport {
	r, _ := e.report()
	return r
}

// report also returns the conditions that deserve an event when they begin.
func (e *Engine) report() (cluster.FilesReport, []condition) {
	role, self := e.role.get(), e.opts.Name
	r := cluster.FilesReport{Sending: role.active == self, Epoch: role.epoch, Peers: map[string]cluster.FilesLag{}, PID: os.Getpid(), At: time.Now()}
	r.Folders, r.Roots = map[string][]string{}, map[string]cluster.FileID{}
	for _, f := range e.folders {
		r.Folders[string(f.Name)] = f.Ignore
		if s, _ := f.state(); s != nil {
			r.Roots[f.ID] = cluster.FileID(s.rootID)
		}
	}
	folders, peers := e.folderStatus(), e.comparePeers()
	for name, p := range peers {
		r.Peers[name] = p.there
		if r.Sending { // Lacks does not count these
			r.Peers[name] = p.there.Add(folders.unhashed)
		}
		if source := name == role.active || p.ready && !p.runner && !e.opts.Runner; source && p.here.Changes > r.Lacks.Changes {
			r.Lacks = p.here
		}
	}
	active, compared := peers[role.active]
	switch {
	case folders.broken:
		r.Complete = cluster.No
	case folders.scanning:
	case r.Sending, active.ready, compared && time.Since(e.network.lastHeard(role.active).at) < trustFor:
		r.Complete = cluster.TriOf(r.Lacks.Changes == 0 && (r.Sending || folders.unversioned == 0))
	}
	if id := e.network.lastHeard(role.active).unlisted; id != "" && !e.opts.Runner {
		r.Complete = cluster.No
		folders.problems = append(folders.problems, fmt.Sprintf(
			"%s has the folder %.100q, which this node lacks; make files: the same in understudy.yaml, and restart understudy-file-sync", role.active, id))
	}
	r.Problem, r.Broken, r.NoRoom, r.Held = strings.Join(folders.problems, "; "), folders.broken, folders.noRoom, folders.heldIn
	r.Unreadable = folders.unreadable
	if err := e.unlinked.problem(false); err != nil {
		r.Unlinked = err.Error()
	}
	r.OldCopy = e.oldCopyMessage(role)
	conditions := append(folders.held, e.damageConditions()...)
	for _, f := range e.folders {
		conditions = slices.Concat(conditions, f.strayConditions(), f.silentConditions(), f.patternConditions())
	}
	if unmerged := e.unmerged(role, peers); r.Sending {
		conditions = append(conditions, unmerged...)
		r.Unmerged = slices.Sorted(maps.Keys(e.role.get().Unmerged))
	}
	if r.UnknownOwners = len(folders.unknownOwners) > 0; r.UnknownOwners {
		conditions = append(conditions, unknownOwnersCondition(self, folders.unknownOwners))
	}
	for _, c := range conditions {
		r.Warnings = append(r.Warnings, c.message)
	}
	if r.Sending && folders.conflicts > 0 {
		r.Warnings = append(r.Warnings, cluster.Plural(folders.conflicts, "file")+" changed on two nodes; "+
			"the conflict copies may disturb the application; see 'understudy files conflicts'")
	}
	cutTexts(&r)
	if r.Problem != "" {
		conditions = append(conditions, condition{"problem", "file sync fails on " + self + ": " + r.Problem, "file sync works again on " + self})
	}
	if r.OldCopy != "" {
		conditions = append(conditions, condition{"old copy", "on " + self + ", " + r.OldCopy,
			"no folder on " + self + " counts as an old copy any more"})
	}
	return r, conditions
}

// patternConditions warns of an ignore pattern that seems to keep files, and does not.
func (f *folder) patternConditions() []condition {
	if f.latePattern == "" {
		return nil
	}
	return []condition{{key: "late pattern " + f.ID, message: fmt.Sprintf(
		"on %s, the files that the pattern %q includes in %s are neither synced nor backed up, because an earlier pattern ignores them. "+
			"Move it before that pattern; see \"Change the ignore patterns\" in docs/guides/files.md",
		f.engine.opts.Name, f.latePattern, f.Name)}}
}

// cutTexts shortens all parts of a report that can hold the name of a file.
func cutTexts(r *cluster.FilesReport) {
	r.Problem, r.Unlinked = logs.Cut(r.Problem, maxText), logs.Cut(r.Unlinked, maxText)
	for i, warning := range r.Warnings {
		r.Warnings[i] = logs.Cut(warning, maxText)
	}
	r.Lacks.Oldest = logs.Cut(r.Lacks.Oldest, maxQuotedName)
	for name, lag := range r.Peers {
		lag.Oldest = logs.Cut(lag.Oldest, maxQuotedName)
		r.Peers[name] = lag
	}
}

type folderStatus struct {
	broken, scanning       bool
	noRoom, unreadable     bool
	unversioned, conflicts int
	unhashed               cluster.FilesLag // large files that have changed, and others that wait long
	problems               []string
	held                   []condition
	heldIn                 []cluster.FilePath
	unknownOwners          []replica.UnknownOwner
}

func (e *Engine) folderStatus() (status folderStatus) {
	for _, f := range e.folders {
		s, problem := f.state()
		status.broken, status.scanning = status.broken || problem != nil, status.scanning || s == nil
		if s != nil {
			problem = cmp.Or(s.unwritable.summary("write"), s.unreadable.summary("read"), s.watcher.problem())
			status.noRoom = status.noRoom || s.unwritable.hasNoRoom()
			status.unreadable = status.unreadable || len(s.unreadable.names()) > 0
			status.unhashed = status.unhashed.Add(s.large.lag()).Add(s.small.backlog())
		}
		if problem != nil {
			status.problems = append(status.problems, fmt.Sprintf("folder %s: %v", f.Name, problem))
		}
		if t := f.top.Load(); t != nil && t.Owner != nil && t.Unknown.Any() {
			status.unknownOwners = append(status.unknownOwners, replica.UnknownOwner{Owner: *t.Owner, Unknown: t.Unknown})
		}
		f.with(func(r *replica.Replica) {
			status.unversioned += r.Unversioned()
			status.conflicts += len(r.Conflicts())
			status.unknownOwners = append(status.unknownOwners, r.UnknownOwners()...)
			if r.Held() > 0 {
				status.heldIn = append(status.heldIn, f.Name)
				where := ""
				if most := r.HeldIn(); most.Files > 0 {
					where = fmt.Sprintf("Of those, %d were in %q. ", most.Files, f.fullName(most.Dir))
				}
				status.held = append(status.held, condition{key: "held " + f.ID, message: fmt.Sprintf(
					"the removal of %s from %[2]s is held, and the other nodes still have them. %[3]s"+
						"'understudy files confirm %[2]s' deletes them everywhere; 'understudy files refuse %[2]s' brings them back",
					cluster.Plural(r.Held(), "file"), f.Name, where)})
				if link := r.LinkOverRemovals(); link != "" {
					status.held = append(status.held, condition{key: "held link " + f.ID, message: fmt.Sprintf(
						"%q has become a symbolic link, and neither file-sync nor backups follow links. "+
							"If its files have moved, add their new place to files: in understudy.yaml before you confirm", f.fullName(link))})
				}
			}
		})
	}
	return status
}

// unmerged describes the former active nodes that went away with files that may be nowhere else.
// A hand-over proves nothing, because it does not depend on file-sync. The proof is a heartbeat
// from the successor's epoch, which a node sends only if its folders work, after it has read its
// changes.
func (e *Engine) unmerged(role roleState, peers map[string]comparison) (list []condition) {
	for _, name := range slices.Sorted(maps.Keys(role.Unmerged)) {
		takeover, heard := role.Unmerged[name], e.network.lastHeard(name)
		if heard.indexLost {
			takeover.IndexLost = e.role.noteLostIndex(name, time.Now())
		}
		if time.Since(takeover.IndexLost) < warnOfLostIndexFor {
			list = append(list, lostIndexCondition(name))
			continue
		}
		p, compared := peers[name]
		if compared && p.here.Changes == 0 && heard.epoch >= takeover.Epoch && !heard.scanning || len(e.folders) == 0 {
			e.role.merged(name)
			continue
		}
		if time.Since(takeover.At) < silenceTimeout {
			continue
		}
		message := "the last files that were written on " + name + " may be missing"
		if !heard.at.IsZero() && heard.at.Before(takeover.At) {
			message += " (from about " + heard.at.Format(time.DateTime+" MST") + " on)"
		}
		if p.here.Changes > 0 {
			message += fmt.Sprintf(". Known to be missing: %s", p.here)
		}
		list = append(list, condition{key: "unmerged " + name,
			message: message + ". They are added as soon as " + name + " can be reached and its file-sync works"})
	}
	return list
}

func lostIndexCondition(name string) condition {
	return condition{key: "lost index " + name, message: fmt.Sprintf(
		"the last files that were written on %s may be missing, because it came back without its index. "+
			"Look for them with 'understudy files versions PATH' and 'understudy files conflicts'. This warning ends after an hour", name)}
}
