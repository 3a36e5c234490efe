package handlerrunner

import (
	"errors"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// This file reverts hosts to snapshots of their disks. A snapshot may come from the middle of any
// fault. The revert hits a cluster that has recovered, because the safety argument does not cover a
// disk that forgets its promise during an election.

// hostSnapshot is a host's disk, as after a power cut.
type hostSnapshot struct {
	pg    fakePG
	files map[string][]byte // by the suffix of the state file
}

// snapshotHosts takes a snapshot of every manager. The world is locked.
func (s *simulation) snapshotHosts() {
	s.record("", "a snapshot of all disks")
	s.snapshots = map[string]hostSnapshot{}
	for _, name := range s.reg.view.Managers() {
		snapshot := hostSnapshot{*s.hosts[name].pg, map[string][]byte{}}
		snapshot.pg.wal = slices.Clone(snapshot.pg.wal)
		snapshot.pg.cutTo(snapshot.pg.durable())
		for _, suffix := range []string{"", known} {
			if text, err := os.ReadFile(s.currentStateFile(name) + suffix); err == nil {
				snapshot.files[suffix] = text
			}
		}
		s.snapshots[name] = snapshot
	}
}

// currentStateFile returns the state file of the running handler, or else of the next one.
func (s *simulation) currentStateFile(name string) string {
	p := s.procs[name]
	file := s.stateFile(name, 0)
	if p != nil && p.gone {
		file = s.stateFile(name, p.run+1)
	} else if p != nil {
		file = p.state
	}
	if s.refused[name] {
		return s.away(file)
	}
	return file
}

// revert cuts a host's power and takes its disk back to the snapshot. The world is locked.
func (s *simulation) revert(h *host) {
	s.cutPower(h)
	snapshot := s.snapshots[h.name]
	p, old := h.pg, snapshot.pg
	p.wal, p.timeline, p.history, p.complete = old.wal, old.timeline, old.history, old.complete
	p.upstream, p.through, p.slots, p.slotToken = old.upstream, old.through, old.slots, old.slotToken
	p.setting, p.skip, p.allowsClients, p.keptFrom = old.setting, old.skip, old.allowsClients, old.keptFrom
	for _, suffix := range []string{"", known} {
		file := s.currentStateFile(h.name) + suffix
		err := os.Remove(file)
		if text, found := snapshot.files[suffix]; found {
			err = os.WriteFile(file, text, 0o600)
		}
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			s.violate("revert %s: %v", h.name, err)
		}
	}
	delete(s.promises, h.name)
	// It cannot know which timelines it has created since. checkRewind watches for the damage.
	maps.DeleteFunc(s.timelines, func(_ timelineKey, c timelineCreator) bool { return c.node == h.name })
	s.record(h.name, "is reverted to %s; the floor is %s", p.position(), s.reg.view.Sync.Floor)
}

// revertHost reverts a manager to an old snapshot or to a recent one. The active node may lose
// power at the same moment, or once the cluster has recovered.
func (s *simulation) revertHost(d *dice) {
	if d.chance(0.5) {
		s.injectAndWait("a recent snapshot", d.upTo(3*time.Second), func(*host, []*host) { s.snapshotHosts() })
	}
	if d.chance(0.5) {
		s.wait(floorEvery + tick)
	}
	var atRisk []commit
	s.injectAndWait("a host is reverted", d.upTo(6*time.Second), func(active *host, standbys []*host) {
		h := []*host{active, standbys[d.below(len(standbys))], standbys[0]}[d.below(3)]
		if _, found := s.snapshots[h.name]; !found { // it has joined since
			return
		}
		atRisk = s.allowLoss(h, active)
		s.revert(h)
		if h != active && d.chance(0.5) {
			s.cutPower(active)
			s.powerOn(h)
		}
	})
	s.endFaults()
	s.checkRecovers()
	if s.failed() != "" || d.chance(0.5) {
		return
	}
	s.injectAndWait("the active node loses power after a revert", 3*time.Second, func(active *host, _ []*host) {
		s.mustKeep = append(s.mustKeep, slices.DeleteFunc(atRisk, func(c commit) bool { return !active.pg.has(c) })...)
		s.cutPower(active)
	})
}

// allowLoss stops demanding the commits that the revert of h may cost, and returns them. Those are
// the commits above the floor that its snapshot lacks. Unless h is the active node, they must end
// in an export. The world is locked.
func (s *simulation) allowLoss(h, active *host) (atRisk []commit) {
	floor := max(s.reg.view.Sync.Floor.LSN, active.pg.history.Start(active.pg.timeline))
	snapshot := s.snapshots[h.name].pg
	mayBeLost := func(c commit) bool { return !snapshot.has(c) && (s.async() || wal.LSN(c.end*recordSize) > floor) }
	atRisk = slices.DeleteFunc(slices.Clone(s.mustKeep), func(c commit) bool { return !mayBeLost(c) })
	s.mustKeep = slices.DeleteFunc(s.mustKeep, mayBeLost)
	if h == active {
		s.risky = slices.DeleteFunc(s.risky, mayBeLost)
	} else {
		s.risky = append(s.risky, atRisk...)
	}
	active.pg.waiting = nil // h may have confirmed them already
	return atRisk
}
