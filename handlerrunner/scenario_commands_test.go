package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

// do runs one command: a verb, nodes and settings.
func (w *world) do(words []string) error {
	verb, args := words[0], words[1:]
	if verb == "wait" {
		d, err := time.ParseDuration(args[0])
		time.Sleep(d)
		return err
	}
	if verb == "start" {
		for _, name := range args {
			h := w.hosts[name]
			if h == nil {
				h = w.add(name, cluster.Manager)
			}
			h.start()
			time.Sleep(223 * time.Millisecond)
		}
		return nil
	}
	if verb == "trio" {
		for _, name := range []string{"a", "b", "c"} {
			if err := w.do([]string{"start", name}); err != nil {
				return err
			}
			time.Sleep(3 * time.Second)
		}
		synctest.Wait()
		if got := w.transcript(); !strings.Contains(got, healthy) {
			return fmt.Errorf("the three nodes did not become healthy:\n%s", got)
		}
		return nil
	}
	if verb == "runner" || verb == "witness" { // a host joins as that kind
		h := w.add(args[0], cluster.Kind(verb))
		h.pg.complete = false
		h.start()
		return nil
	}
	if verb == "admit" { // a manager is admitted, and has neither a database nor daemons until "start"
		w.add(args[0], cluster.Manager).pg.complete = false
		return nil
	}
	if act, ok := slowCommands[verb]; ok {
		return act(w, w.hosts[args[0]], args[1:])
	}
	act, ok := quickCommands[verb]
	if !ok {
		act, ok = applicationCommands[verb]
	}
	if !ok {
		return fmt.Errorf("no such command")
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	var h *host
	if len(args) > 0 {
		if h = w.hosts[args[0]]; h != nil {
			args = args[1:]
		}
	}
	err := act(w, h, args)
	w.reg.touch()
	w.flow()
	return err
}

// slowCommands are the commands that take time.
var slowCommands = map[string]func(*world, *host, []string) error{
	"kill-handler": func(_ *world, h *host, _ []string) error { h.killHandler(); return nil },
	"set-active-later": func(w *world, h *host, args []string) error { // does not wait for the answer
		w.asked.Go(func() { _ = h.handler.HandOver(w.ctx, args[0], "asked for", false) })
		return nil
	},
	"step-aside": func(w *world, h *host, _ []string) error { // as for its removal; does not wait
		w.asked.Go(func() {
			err := h.handler.HandOver(w.ctx, "", "asked for", false)
			w.mu.Lock()
			defer w.mu.Unlock()
			if err != nil {
				w.note("", "refused: %v", err)
			}
		})
		return nil
	},
	"shut-down": func(_ *world, h *host, _ []string) error { // a clean shutdown of the host
		h.handler.PrepareShutdown(h.w.ctx, true)
		h.w.mu.Lock()
		defer h.w.mu.Unlock()
		h.cutPower()
		return nil
	},
	"prepare-shutdown": func(_ *world, h *host, _ []string) error { // a shutdown is announced
		h.handler.PrepareShutdown(h.w.ctx, true)
		return nil
	},
	"begin-shutdown": func(w *world, h *host, _ []string) error { // the same, without waiting
		w.asked.Go(func() { h.handler.PrepareShutdown(w.ctx, true) })
		return nil
	},
	"cancel-shutdown": func(_ *world, h *host, _ []string) error { // the shutdown is canceled
		h.handler.PrepareShutdown(h.w.ctx, false)
		return nil
	},
	"set-active": func(w *world, h *host, args []string) error { // ask a node to make another one active
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		err := h.handler.HandOver(ctx, args[0], "asked for", false)
		w.mu.Lock()
		defer w.mu.Unlock()
		if err == nil {
			w.note("", "handed over to %s", args[0])
		} else {
			w.note("", "refused: %v", err)
		}
		return nil
	},
	"show-undecided": func(w *world, h *host, _ []string) error {
		why := h.handler.elector.whyUndecided(h.handler.view.get())
		w.mu.Lock()
		defer w.mu.Unlock()
		w.note("", "%s", why)
		return nil
	},
	"show-promotion-error": func(w *world, h *host, _ []string) error {
		why := h.handler.Report(context.Background()).PromotionError
		w.mu.Lock()
		defer w.mu.Unlock()
		w.note(h.name, "promotion error: %q", why)
		return nil
	},
	"show-caught-up": func(w *world, h *host, _ []string) error {
		caughtUp := connectivity.HasCaughtUp(h.handler.Summary(), h.handler.View().Sync)
		w.mu.Lock()
		defer w.mu.Unlock()
		w.note(h.name, "has caught up: %v", caughtUp)
		return nil
	},
	"force": func(w *world, h *host, _ []string) error { // an operator forces a promotion
		err := h.handler.Force(context.Background())
		w.mu.Lock()
		defer w.mu.Unlock()
		if err != nil {
			w.note("", "refused: %v", err)
		}
		return nil
	},
	// A delayed request from an election that can still succeed, or with "late", from one that was
	// superseded meanwhile.
	"detach": func(w *world, h *host, args []string) error {
		epoch, err := strconv.ParseUint(args[0], 10, 64)
		if err != nil {
			return err
		}
		w.mu.Lock()
		seen := w.reg.view.LeaderIndex
		w.mu.Unlock()
		if len(args) > 1 && args[1] == "late" {
			seen--
		}
		a, err := h.handler.Detach(context.Background(), "", cluster.Epoch(epoch), seen)
		w.mu.Lock()
		defer w.mu.Unlock()
		if err != nil {
			w.note("", "%s refuses: %v", h.name, err)
		} else {
			w.note("", "%s promises epoch %d", h.name, a.Epoch)
		}
		return nil
	},
}

// quickCommands are the commands that finish at once, under the world's lock.
var quickCommands = map[string]func(*world, *host, []string) error{
	"kill":          func(_ *world, h *host, _ []string) error { h.cutPower(); return nil },
	"recycle":       func(_ *world, h *host, _ []string) error { h.pg.recycled = true; return nil },
	"kill-in-fence": func(_ *world, h *host, _ []string) error { h.killInFence = true; return nil },
	"kill-at":       func(_ *world, h *host, args []string) error { h.dieAt = args[0]; return nil },
	"kill-postgres": func(_ *world, h *host, _ []string) error { h.pg.stop(false); return nil },
	"in-batch":      func(_ *world, h *host, _ []string) error { h.pg.inBatch = true; return nil },
	"crash-in-batch": func(_ *world, h *host, _ []string) error { // a power cut; see awaitsSnapshot
		h.cutPower()
		h.pg.overflowedAt = len(h.pg.wal)
		return nil
	},
	"freeze":       func(_ *world, h *host, _ []string) error { h.thaw = make(chan struct{}); return nil },
	"thaw":         func(_ *world, h *host, _ []string) error { close(h.thaw); h.thaw = nil; return nil },
	"seem-alive":   func(_ *world, h *host, _ []string) error { h.seemsAlive = true; return nil },
	"isolate":      func(_ *world, h *host, _ []string) error { h.isolated = true; return nil },
	"cut-link":     func(w *world, h *host, args []string) error { h.cutFrom = w.hosts[args[0]]; return nil },
	"kill-watcher": func(_ *world, h *host, _ []string) error { h.noWatcher = true; return nil },
	"stop-polkit":  func(_ *world, h *host, _ []string) error { h.units.refuses = true; return nil },
	"hang-polkit":  func(_ *world, h *host, args []string) error { h.units.polkitHangs = args[0]; return nil },
	"wake-polkit":  func(_ *world, h *host, _ []string) error { h.units.polkitHangs = ""; return nil },
	"mute":         func(_ *world, h *host, _ []string) error { h.mute = true; return nil },
	"isolate-at":   func(_ *world, h *host, args []string) error { h.isolateAt = args[0]; return nil },
	"idle":         func(_ *world, h *host, _ []string) error { h.idle = true; return nil },
	"partition": func(w *world, h *host, args []string) error { // cut off from the other hosts and from Consul
		h.partition = h.name
		for _, name := range args {
			w.hosts[name].partition = h.name
		}
		return nil
	},
	"reach": func(_ *world, h *host, _ []string) error { h.isolated = false; return nil },
	"write": func(_ *world, h *host, _ []string) error { h.idle = false; return nil },
	"mute-all": func(w *world, _ *host, _ []string) error {
		for _, h := range w.hosts {
			h.mute = true
		}
		return nil
	},
	"heal": func(w *world, _ *host, _ []string) error {
		for _, h := range w.hosts {
			h.isolated, h.mute, h.partition, h.expired, h.pg.unplugged, h.pg.stalled = false, false, "", false, false, false
			h.verdict, h.cutFrom = cluster.Majority, nil
		}
		w.reg.foreign = false
		return nil
	},
	"snapshot":         func(w *world, _ *host, _ []string) error { w.reg.snapshot = w.reg.copy(); return nil },
	"restore":          func(w *world, _ *host, _ []string) error { w.reg.restore(); return nil },
	"raise-limit":      func(w *world, _ *host, _ []string) error { w.raiseLimit(); return nil },
	"upgrade-postgres": func(_ *world, h *host, _ []string) error { h.pg.upgraded = true; return nil },
	"block-replay":     func(_ *world, h *host, _ []string) error { h.pg.conflict = true; return nil },
	"hang-session":     func(_ *world, h *host, _ []string) error { h.pg.conflict, h.pg.overdue = true, true; return nil },
	"hang-dblink":      func(_ *world, h *host, _ []string) error { h.pg.sessionHangs = true; return nil },
	"pause-replay":     func(_ *world, h *host, _ []string) error { h.pg.paused = true; return nil },
	"freeze-replay":    func(_ *world, h *host, _ []string) error { h.pg.hungAt, h.pg.stopped = h.pg.lsn(), true; return nil },
	"hang-replay":      func(_ *world, h *host, _ []string) error { h.pg.hungAt = h.pg.lsn(); return nil },
	"tear-segment":     func(_ *world, h *host, _ []string) error { h.pg.tornRecord, h.pg.tornSegment = true, true; return nil },
	"damage-wal":       func(_ *world, h *host, _ []string) error { h.pg.damagedAt = len(h.pg.wal); return nil },
	"give-up-commits":  func(w *world, _ *host, _ []string) error { w.acked = nil; return nil },
	"tear-record":      func(_ *world, h *host, _ []string) error { h.pg.tornRecord = true; return nil },
	"deny-clients":     func(_ *world, h *host, _ []string) error { h.pg.allowsClients = false; return nil },
	"fail-quorum":      func(_ *world, h *host, _ []string) error { h.pg.failQuorums++; return nil },
	"hang-leader-unit": func(_ *world, h *host, _ []string) error { h.leaderUnitHangs = true; return nil },
	"stall-driver":     func(_ *world, h *host, _ []string) error { h.stalled.Store(true); return nil },
	"other-libc":       func(_ *world, h *host, _ []string) error { h.pg.collations = "collations differ"; return nil },
	"address":          func(_ *world, h *host, args []string) error { h.setAddress(args); return nil },
	"replay-takes": func(_ *world, h *host, args []string) error {
		d, err := time.ParseDuration(args[0])
		h.pg.lagBy(d)
		return err
	},
	"hang-data-disk": func(_ *world, h *host, _ []string) error { h.pg.frozen, h.units.unkillable = true, true; return nil },
	"half-open":      func(_ *world, h *host, _ []string) error { h.pg.halfOpenAt = time.Now(); return nil },
	"replay-behind":  func(_ *world, h *host, _ []string) error { h.pg.unreplayed = 1 << 30; return nil },
	// The system's disk hangs from an event of that kind on, whatever the caller's context says.
	"hang-disk-at": func(_ *world, h *host, args []string) error { h.hangAt = args[0]; return nil },
	"show-kept": func(w *world, h *host, _ []string) error {
		w.note(h.name, "has released most of its WAL: %v", h.pg.keptFrom > h.pg.lsn()/2)
		return nil
	},
	"delay-publication":   func(w *world, _ *host, _ []string) error { w.reg.delayNextSync = true; return nil },
	"deliver-publication": func(w *world, _ *host, _ []string) error { w.reg.late(); return nil },
	"unplug":              func(_ *world, h *host, _ []string) error { h.pg.unplugged = true; return nil },
	"stall":               func(_ *world, h *host, _ []string) error { h.pg.stalled, h.pg.unplugged = true, false; return nil },
	"pause": func(w *world, _ *host, _ []string) error {
		w.reg.view.Info.Paused = &cluster.Pause{By: "scenario"}
		return nil
	},
	"resume":          func(w *world, _ *host, _ []string) error { w.reg.view.Info.Paused = nil; return nil },
	"freeze-postgres": func(_ *world, h *host, _ []string) error { h.pg.frozen = true; return nil },
	"thaw-postgres":   func(_ *world, h *host, _ []string) error { h.pg.frozen = false; return nil },
	"stop-postgres":   func(_ *world, h *host, _ []string) error { h.pg.stop(true); return nil },
	"start-postgres":  func(_ *world, h *host, _ []string) error { h.pg.start(); return nil },
	"pg_ctl-restart":  func(_ *world, h *host, _ []string) error { h.pg.restartByHand(); return nil },
	"fill-disk":       func(_ *world, h *host, _ []string) error { h.pg.disk = "is full: 3 MB are free"; return nil },
	"free-disk":       func(_ *world, h *host, _ []string) error { h.pg.disk = ""; return nil },
	"lose-wal":        func(_ *world, h *host, _ []string) error { h.pg.walRemoved = true; return nil },
	"block-port":      func(_ *world, h *host, _ []string) error { h.pg.firewalled = true; return nil },
	"lose-upstream":   func(_ *world, h *host, _ []string) error { h.pg.upstream = ""; return nil },
	"incomplete":      func(_ *world, h *host, _ []string) error { h.pg.complete = false; return nil },
	"mount-disk":      func(_ *world, h *host, _ []string) error { h.pg.complete, h.pg.failClones = true, 0; return nil },
	"wrong-disk":      func(_ *world, h *host, _ []string) error { h.pg.foreign, h.pg.complete = true, false; return nil },
	"move-away":       func(_ *world, h *host, _ []string) error { h.pg.foreign = false; return nil },
	"hang":            func(_ *world, h *host, _ []string) error { h.pg.hangs = true; return nil },
	"fail-rewinds": func(_ *world, h *host, args []string) (err error) {
		h.pg.failRewinds, err = strconv.Atoi(args[0])
		return err
	},
	"refuse-rewinds": func(_ *world, h *host, args []string) (err error) { // the source has no free connection
		h.pg.refusedRewinds, err = strconv.Atoi(args[0])
		return err
	},
	"waste-rewinds": func(_ *world, h *host, args []string) (err error) { // they succeed and change nothing
		h.pg.wasteRewinds, err = strconv.Atoi(args[0])
		return err
	},
	"block-exports": func(_ *world, h *host, args []string) (err error) { // setting aside fails too
		h.pg.blockedExports, err = strconv.Atoi(args[0])
		return err
	},
	"fail-clones": func(_ *world, h *host, args []string) (err error) {
		h.pg.failClones, err = strconv.Atoi(args[0])
		return err
	},
	"break-unit": func(_ *world, h *host, args []string) error {
		h.units.up[args[0]], h.units.stuck[args[0]] = false, true
		return nil
	},
	"drag-unit": func(_ *world, h *host, args []string) (err error) { // it is down, and fails late
		h.units.up[args[0]], h.units.stuck[args[0]] = false, true
		h.units.drags, err = time.ParseDuration(args[1])
		return err
	},
	"slow-unit": func(_ *world, h *host, args []string) (err error) {
		h.units.slow[args[0]], err = time.ParseDuration(args[1])
		return err
	},
	"slow-clone":         setDuration(func(h *host) *time.Duration { return &h.pg.slowClone }),
	"slow-export":        setDuration(func(h *host) *time.Duration { return &h.pg.slowExport }),
	"commit-at-stop":     func(_ *world, h *host, _ []string) error { h.units.commitsAtStop = true; return nil },
	"hang-clone":         func(_ *world, h *host, _ []string) error { h.pg.cloneHangs = true; return nil },
	"join-clones":        func(_ *world, h *host, args []string) error { h.pg.cloning = args[0] == "on"; return nil },
	"promote-by-hand":    func(_ *world, h *host, _ []string) error { h.pg.endRecovery(); return nil },
	"answer-takes":       setDuration(func(h *host) *time.Duration { return &h.answerTakes }),
	"files-take":         setDuration(func(h *host) *time.Duration { return &h.filesTake }),
	"resend-takes":       setDuration(func(h *host) *time.Duration { return &h.pg.resend }),
	"connect-takes":      setDuration(func(h *host) *time.Duration { return &h.pg.connect }),
	"start-takes":        setDuration(func(h *host) *time.Duration { return &h.pg.startTakes }),
	"slow-logical-slots": setDuration(func(h *host) *time.Duration { return &h.pg.slowSlots }),
	"slow-release":       setDuration(func(h *host) *time.Duration { return &h.pg.slowRelease }),
	"unlogged": func(_ *world, h *host, args []string) (err error) {
		h.pg.unlogged, err = strconv.Atoi(args[0])
		h.pg.resetHangs = len(args) > 1 && args[1] == "hangs"
		return err
	},
	"slow-detach": setDuration(func(h *host) *time.Duration { return &h.pg.slowDetach }),
	"flap-unit": func(_ *world, h *host, args []string) error {
		h.units.up[args[0]], h.units.flaps[args[0]] = false, true
		return nil
	},
	"snapshot-host": func(_ *world, h *host, _ []string) (err error) { h.snapshot, err = h.takeSnapshot(); return err },
	"revert-host":   func(_ *world, h *host, _ []string) error { return h.revert(h.snapshot) },
	"revert-memory": func(_ *world, h *host, _ []string) error { h.revertMemory(h.snapshot); return nil },
	"drop-slot":     func(_ *world, h *host, args []string) error { h.pg.slots = without(h.pg.slots, args[0]); return nil },
	"fill-slots":    func(_ *world, h *host, args []string) error { h.pg.slotsFull = args[0] == "on"; return nil },
	"override-quorum": func(_ *world, h *host, args []string) error { // as by a later line in postgresql.conf
		if h.pg.overridden = args[0] == "on"; h.pg.overridden {
			h.pg.setting, h.pg.walsenders = cluster.Quorum{}, cluster.Quorum{}
		}
		return nil
	},
	"unmount":      func(_ *world, h *host, _ []string) error { h.unmounted.Store(true); return nil },
	"fill-folder":  func(_ *world, h *host, _ []string) error { h.folderFull.Store(true); return nil },
	"no-file-sync": func(_ *world, h *host, _ []string) error { h.noFileSync.Store(true); return nil },
	"hold-removal": func(_ *world, h *host, args []string) error { h.holds.Store(args[0] == "on"); return nil },
	"lack-file":    func(_ *world, h *host, _ []string) error { h.lacksFiles.Add(1); return nil },
	"lack-backlog": func(_ *world, h *host, _ []string) error {
		h.lacksFiles.Store(100_000)
		h.filesAgeMs.Store(time.Hour.Milliseconds())
		return nil
	},
	"delete-state": func(w *world, h *host, _ []string) error { return os.Remove(filepath.Join(w.dir, h.name+".json")) },
	"refuse-state": func(w *world, h *host, _ []string) error { // a folder takes the state file's place
		file := filepath.Join(w.dir, h.name+".json")
		return errors.Join(os.Rename(file, file+".away"), os.Remove(file+".spare"), os.Mkdir(file, 0o700))
	},
	"accept-state": func(w *world, h *host, _ []string) error {
		file := filepath.Join(w.dir, h.name+".json")
		return errors.Join(os.Remove(file), os.Rename(file+".away", file))
	},
	"fail-starts": func(_ *world, h *host, args []string) (err error) { // of PostgreSQL
		h.pg.failStarts, err = strconv.Atoi(args[0])
		return err
	},
	"stick-unit":       func(_ *world, h *host, args []string) error { h.units.stuck[args[0]] = true; return nil },
	"stick-postgres":   func(_ *world, h *host, _ []string) error { h.units.stuck[pgUnit] = true; return nil },
	"unstick-postgres": func(_ *world, h *host, _ []string) error { h.units.stuck[pgUnit] = false; return nil },
	"mend-unit":        func(_ *world, h *host, args []string) error { h.units.stuck[args[0]] = false; return nil },
	"stop-unit":        func(_ *world, h *host, args []string) error { h.units.up[args[0]] = false; return nil },
	"run-unit":         func(_ *world, h *host, args []string) error { h.units.up[args[0]] = true; return nil },
	"fail-promotes": func(_ *world, h *host, args []string) (err error) {
		h.pg.failPromotes, err = strconv.Atoi(args[0])
		return err
	},
	"lag": setDuration(func(h *host) *time.Duration { return &h.lag }),
	"hide-last-write": func(_ *world, h *host, args []string) error { // as while PostgreSQL restarts
		d, err := time.ParseDuration(args[0])
		h.noLastWriteUntil = time.Now().Add(d)
		return err
	},
	"slow-last-write":  setDuration(func(h *host) *time.Duration { return &h.lastWriteTakes }),
	"stall-last-write": setDuration(func(h *host) *time.Duration { return &h.lastWriteTransit }),
	"delay-last-write": setDuration(func(h *host) *time.Duration { return &h.lastWriteLatency }),
	"checkpoints":      setDuration(func(h *host) *time.Duration { return &h.pg.checkpoints }),
	"verdict":          func(_ *world, h *host, args []string) error { h.verdict = cluster.Verdict(args[0]); return nil },
	// Consul learns late of a failed check that passes again.
	"report-late": func(w *world, h *host, _ []string) error { w.reg.reportLate(h); return nil },
	// The agent was frozen, and considers the checks expired until their next update.
	"expire":       func(_ *world, h *host, _ []string) error { h.expired = true; return nil },
	"drop-session": func(w *world, _ *host, _ []string) error { w.reg.drop(w.reg.view.Leader.Session); return nil },
	// A hand-over that wrote its intent and lost the answer.
	"begin-hand-over": func(w *world, _ *host, _ []string) error {
		w.reg.view.Leader.Ready, w.reg.view.Leader.HandingOver = false, true
		w.reg.view.LeaderIndex = w.reg.index + 1
		return nil
	},
	"foreign": func(w *world, _ *host, _ []string) error { w.reg.foreign = true; return nil },
	"wipe": func(w *world, _ *host, _ []string) error {
		w.reg.foreign = true
		w.reg.drop(w.reg.view.Leader.Session)
		return nil
	},
	"mark-restored": func(w *world, _ *host, _ []string) error { // a restore has made the active timeline
		w.reg.view.Info.Restored = w.reg.view.Leader.Timeline
		return nil
	},
	"remove": func(w *world, h *host, _ []string) error {
		delete(w.reg.view.Nodes, h.name)
		w.reg.view.Removed[h.name] = cluster.Tombstone{Node: h.name}
		return nil
	},
	"option": func(w *world, h *host, args []string) error { // of the cluster, or of a node
		name, value, _ := strings.Cut(args[0], "=")
		o := cluster.Options{name: value}
		if h == nil {
			w.reg.view.Info.Options = w.reg.view.Info.Options.With(o)
			return cluster.CheckOptions(o, false)
		}
		n := w.reg.view.Nodes[h.name]
		n.Options = n.Options.With(o)
		w.reg.view.Nodes[h.name] = n
		return cluster.CheckOptions(o, true)
	},
}
