package main

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/services"
)

// moment is what linger can see at one time.
type moment struct {
	released, renews, shutdown bool
	handler                    services.State
	err                        error
}

// scriptedHost shows one moment until changeAt, and then another. It moves the switch when linger
// asks for handler-runner, so that the test needs no second goroutine.
type scriptedHost struct {
	node.Units
	t             *testing.T
	s             deadman.Switch
	before, after moment
	changeAt      time.Time
	deadline      time.Time
}

func (h *scriptedHost) State(_ context.Context, unit string) (services.State, error) {
	m := h.before
	if !time.Now().Before(h.changeAt) {
		m = h.after
	}
	if unit == services.ShutdownTarget {
		return services.State{Queued: m.shutdown}, m.err
	}
	h.move(m)
	return m.handler, m.err
}

func (h *scriptedHost) move(m moment) {
	var err error
	if m.released {
		err = h.s.Disarm()
	} else if m.renews {
		h.deadline = h.deadline.Add(time.Hour) // the switch counts in real time
		err = h.s.Arm(h.deadline)
	}
	if err != nil {
		h.t.Fatal(err)
	}
}

func TestLinger(t *testing.T) {
	const forever = 10 * time.Second
	runs := moment{renews: true, handler: services.State{Active: cluster.Yes, Sub: services.SubRunning}}
	queued := moment{renews: true, handler: services.State{Active: cluster.Yes, Sub: services.SubRunning, Queued: true}}
	stopped := moment{handler: services.State{Active: cluster.No, Sub: services.SubDead}}
	for _, c := range []struct {
		name          string
		before, after moment
		change, want  time.Duration
	}{
		{"a standby, or a pause", moment{released: true}, stopped, forever, 0},
		{"a shutdown", moment{shutdown: true}, stopped, forever, 0},
		{"only consul-watcher stops", runs, runs, 0, queueTime + lingerPoll},
		{"handler-runner stops a little later", runs, stopped, queueTime / 2, forever},
		{"its stop waits for another unit", queued, stopped, 5 * time.Second, forever},
		{"it restarts", stopped, runs, 2 * time.Second, 2*time.Second + lingerPoll},
		{"it is frozen", moment{handler: runs.handler}, stopped, forever, forever},
		{"the switch fires", stopped, moment{released: true}, 2 * time.Second, 2*time.Second + lingerPoll},
		{"systemd does not answer", moment{renews: true, err: services.ErrUnreachable}, stopped, forever, forever},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				h := &scriptedHost{t: t, s: deadman.Switch(filepath.Join(t.TempDir(), "lease")),
					before: c.before, after: c.after, changeAt: began.Add(c.change), deadline: began}
				h.move(moment{renews: true})
				h.move(c.before)
				ctx, cancel := context.WithTimeout(t.Context(), forever)
				defer cancel()
				linger(ctx, h.s, h)
				if got := time.Since(began); got != c.want {
					t.Errorf("lingered for %s, want %s", got, c.want)
				}
			})
		})
	}
}
