package handlerrunner

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/pprof"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

var errGone = errors.New("the handler was killed")

// proc is one run of a handler, from its start until it is killed. After that its calls have no
// effect, not even on its state file.
type proc struct {
	*host
	s     *simulation
	run   int // counts the runs on this host
	calls map[string]uint64
	gone  bool
	state string // its own state file
}

// boot starts a handler with the state that the previous one saved.
func (s *simulation) boot(h *host) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bootLocked(h)
}

func (s *simulation) bootLocked(h *host) {
	p := &proc{host: h, s: s, calls: map[string]uint64{}}
	if last := s.procs[h.name]; last != nil {
		p.run = last.run + 1
	}
	p.state = s.stateFile(h.name, p.run)
	var pg Postgres = simPG{h.pg, p}
	if !h.kind.HasDatabase() {
		pg = runnerPG{}
	}
	handler, err := New(Options{
		Node: h.name, Kind: h.kind, Version: "simulation", StateFile: p.state, ViewFile: p.state + known,
		Store: &simStore{p}, Locks: &simLocks{p}, Postgres: pg,
		Units: simUnits{h.units, p}, Peers: simPeers{p}, MinorityPeers: simPeers{p}, Journal: simJournal{p},
		Storage: p.storage, Services: func() cluster.ServicesReport { return cluster.ServicesReport{} },
		Verdict: p.verdict, Files: p.files, WaitFiles: filesArrive,
		SetDeadman: func(time.Time) {},
		Failing: func(ctx context.Context, node string) (map[string]string, error) {
			failing := map[string]string{}
			return failing, p.local(ctx, "Failing", time.Millisecond, 20*time.Millisecond, func() error {
				if s.hosts[node].units.stuck[alwaysUnit] {
					failing[string(cluster.CheckServices)] = "a unit does not run"
				}
				return nil
			})
		},
		Leave: func(ctx context.Context) error {
			return p.local(ctx, "Leave", 5*time.Millisecond, 50*time.Millisecond, func() error { h.leaves++; return nil })
		},
		PostgresUnit: pgUnit, AlwaysUnits: h.ownUnits(alwaysUnit), LeaderUnits: h.ownUnits(leaderUnit), Log: p.log(),
	})
	if err != nil && s.refused[h.name] {
		s.record(h.name, "handler cannot start: %v", err)
		h.dead = false
		return
	}
	if err != nil {
		s.violate("%s does not start: %v", h.name, err)
		return
	}
	handler.state.changing = orderedLatch{make(latch, 1)}
	s.checkPromiseKept(h, handler)
	ctx, cancel := context.WithCancel(context.Background())
	h.dead, h.handler, h.stop = false, handler, cancel
	s.procs[h.name] = p
	s.record(h.name, "handler starts")
	s.running.Go(func() {
		if err := handler.Run(ctx); err != nil {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.violate("handler of %s: %v", h.name, err)
		}
	})
}

// orderedLatch lets a waiter continue a nanosecond after the former holder. In the same instant,
// Go's scheduler would decide which of the two runs first.
type orderedLatch struct{ latch }

func (l orderedLatch) Lock() {
	select {
	case l.latch <- struct{}{}:
	default:
		l.latch.Lock()
		time.Sleep(time.Nanosecond)
	}
}

func (s *simulation) stateFile(node string, run int) string {
	return filepath.Join(s.dir, node, strconv.Itoa(run)+".json")
}

// away returns where a state file is kept while its folder is unwritable.
func (s *simulation) away(file string) string {
	return filepath.Join(filepath.Dir(file)+".away", filepath.Base(file))
}

// kill ends the handler of a host. The caller holds the world's lock.
func (s *simulation) kill(h *host) {
	p := s.procs[h.name]
	if p == nil || p.gone {
		return
	}
	p.gone, h.handler = true, nil
	for _, of := range []string{"", known} {
		from, to := p.state+of, s.stateFile(h.name, p.run+1)+of
		if s.refused[h.name] {
			from, to = s.away(from), s.away(to)
		}
		text, err := os.ReadFile(from)
		if err == nil {
			err = os.WriteFile(to, text, 0o600)
		}
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			s.violate("state of %s: %v", h.name, err)
		}
	}
	h.stop()
}

// known is the suffix of the file with the last view of the cluster.
const known = ".view"

// roll returns the dice of the next call of that name. The world is locked.
func (p *proc) roll(op string) *dice {
	p.calls[op]++
	return diceOf(p.s.seed, p.name+op, uint64(p.run)<<32|p.calls[op])
}

// waitUnfrozen waits while the host or its handler is frozen. After a thaw, goroutines resume at
// slightly different times.
func (p *proc) waitUnfrozen(d *dice) error {
	for {
		p.s.mu.Lock()
		gone, thaw := p.gone, p.thaw
		if thaw == nil {
			thaw = p.s.frozenHandlers[p.name]
		}
		p.s.mu.Unlock()
		switch {
		case gone:
			return errGone
		case thaw == nil:
			return nil
		}
		<-thaw
		_ = wait.Sleep(p.s.ctx, d.upTo(ms))
	}
}

// local is a call on this host. It takes time, and a fault may begin before or after it. do runs
// under the world's lock.
func (p *proc) local(ctx context.Context, op string, least, most time.Duration, do func() error) error {
	d, err := p.enter(ctx, op, least, most)
	if err != nil {
		return err
	}
	p.s.mu.Lock()
	err = do()
	p.s.mu.Unlock()
	return errors.Join(p.leave(d, op), err)
}

// enter simulates the way to a call, and leave the way back. Both use the call's dice.
func (p *proc) enter(ctx context.Context, op string, least, most time.Duration) (*dice, error) {
	// The driver and its task may make the same call in the same instant, in either order.
	task, _ := pprof.Label(ctx, taskLabel)
	p.s.mu.Lock()
	d := p.roll(task + op)
	slow := p.s.slow[p.name]
	p.s.mu.Unlock()
	took := d.between(least, most)
	if slow && d.chance(0.3) {
		took *= 10
	}
	if err := wait.Sleep(ctx, took); err != nil {
		return nil, errors.Join(err, p.waitUnfrozen(d))
	}
	if err := p.waitUnfrozen(d); err != nil {
		return nil, err
	}
	p.s.trigger(p, "before "+op)
	if err := p.waitUnfrozen(d); err != nil {
		return nil, err
	}
	return d, ctx.Err()
}

func (p *proc) leave(d *dice, op string) error {
	p.s.trigger(p, "after "+op)
	return p.waitUnfrozen(d)
}

func (p *proc) files() cluster.FilesReport {
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	if p.s.noVerdict[p.name] {
		return cluster.FilesReport{}
	}
	return cluster.FilesReport{Complete: cluster.Yes}
}

func (p *proc) storage() cluster.StorageReport {
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	return cluster.StorageReport{Problem: p.pg.disk}
}

// log copies a handler's warnings to the simulation's history.
func (p *proc) log() *slog.Logger {
	if !p.s.recording {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(historyWriter{p}, &slog.HandlerOptions{Level: slog.LevelWarn, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey || a.Key == slog.LevelKey {
			return slog.Attr{}
		}
		return a
	}}))
}

type historyWriter struct{ p *proc }

func (w historyWriter) Write(b []byte) (int, error) {
	w.p.s.mu.Lock()
	defer w.p.s.mu.Unlock()
	if !w.p.gone {
		w.p.s.record(w.p.name, "%s", strings.TrimSpace(string(b)))
	}
	return len(b), nil
}

type simJournal struct{ p *proc }

var _ Journal = simJournal{}

func (j simJournal) Write(kind string, epoch cluster.Epoch, message string, _ any) {
	s := j.p.s
	s.mu.Lock()
	if !j.p.gone {
		s.record(j.p.name, "journal: %s (epoch %d)", message, epoch)
		s.count("journal: " + kind)
		s.check()
	}
	s.mu.Unlock()
	s.trigger(j.p, "after journal "+kind)
}
