package checkrunner

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
)

// heartbeatEvery is the interval of the heartbeat check, before check_ttl_multiplier.
const heartbeatEvery = 15 * time.Second

// measurements returns the function of each check.
func (r *checkRunner) measurements() map[cluster.Check]measurement {
	return map[cluster.Check]measurement{
		cluster.CheckPort:      r.port,
		cluster.CheckAnswer:    r.answer,
		cluster.CheckRole:      r.role,
		cluster.CheckStorage:   r.storage(),
		cluster.CheckServices:  r.services(),
		cluster.CheckFiles:     r.files,
		cluster.CheckHeartbeat: heartbeat(time.Now()),
	}
}

func (r *checkRunner) port(ctx context.Context) finding {
	if err := r.Database.Ping(ctx); err != nil {
		return finding{bad, "does not accept connections: " + shortError(ctx, err)}
	}
	return finding{good, "accepts connections"}
}

func (r *checkRunner) answer(ctx context.Context) finding {
	if err := r.Database.Query(ctx); err != nil {
		return finding{bad, "does not answer a query: " + shortError(ctx, err)}
	}
	return finding{good, "answers queries"}
}

func (r *checkRunner) role(ctx context.Context) finding {
	role, err := r.Database.Role(ctx)
	if err != nil {
		return finding{bad, "cannot read the role: " + shortError(ctx, err)}
	}
	return judgeRole(time.Now(), r.ttl(cluster.CheckRole), r.Node, *r.situation.Load(), role)
}

// services returns the services check, which remembers the units that were recently down. It
// ignores units in maintenance.
func (r *checkRunner) services() measurement {
	var troubles map[string]trouble
	var lastRestarts map[string]int
	started := map[string]bool{} // the units that were seen in another state than dead
	return func(ctx context.Context) finding {
		now, s, ttl := time.Now(), r.situation.Load(), r.ttl(cluster.CheckServices)
		maintenance := s.view.Maintenance()
		var units []unitState
		restarts := map[string]int{}
		for _, name := range maintenance.Outside(slices.Concat(r.Always, r.leaderUnits(s))) {
			u, err := r.Units.State(ctx, name)
			if err != nil {
				return finding{unknown, "cannot read the state of " + name + ": " + shortError(ctx, err)}
			}
			dead := u.Active == cluster.No && u.Detail == "dead"
			started[name] = started[name] || !dead
			justActive := now.Sub(s.changed) < ttl && slices.Contains(r.Leader, name)
			if u.Active == cluster.No && (justActive || now.Sub(s.maintenanceChanged) < ttl) {
				u.Active = cluster.Unknown // handler-runner is about to start it
				if dead {
					u.Detail = "start is due"
				}
			}
			last, known := lastRestarts[name]
			restarts[name] = u.Restarts
			units = append(units, unitState{name, u.Active, u.Detail, known && u.Restarts > last})
		}
		lastRestarts = restarts
		var f finding
		f, troubles = judgeServices(now, ttl, units, troubles)
		if c, fails := r.appResults().Outside(maintenance).First(cluster.AppFailing); fails && f.health != bad {
			return finding{bad, c.Failure()}
		}
		for _, u := range units {
			if !started[u.name] { // as after a boot; its time to become ready has not begun
				delete(troubles, u.name)
				if f.health == bad {
					f.health = unstarted
				}
			}
		}
		if maintenance != nil {
			f.text += "; " + maintenance.String()
		}
		return f
	}
}

// leaderUnits returns the leader units if this node is active and ready.
func (r *checkRunner) leaderUnits(s *situation) []string {
	if l := s.view.Leader; l.Node == r.Node && l.Held && l.Ready {
		return r.Leader
	}
	return nil
}

func (r *checkRunner) files(context.Context) finding {
	report, err := r.Files()
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return finding{bad, "file-sync is not running"}
	case err != nil:
		return finding{bad, err.Error()}
	}
	return judgeFiles(time.Now(), config.StaleAfter, report)
}

func heartbeat(start time.Time) measurement {
	text := "check-runner has been running since " + start.UTC().Format(time.RFC3339)
	return func(context.Context) finding { return finding{good, text} }
}

// shortError returns a short reason for a failed probe. It unwraps errors of the operating system.
func shortError(ctx context.Context, err error) string {
	var errno syscall.Errno
	switch {
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return "no answer in time"
	case errors.As(err, &errno):
		return errno.Error()
	}
	return err.Error()
}
