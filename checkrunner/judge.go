package checkrunner

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// health is the result of one measurement.
type health uint8

const (
	unknown   health = iota // could not be measured
	good                    // healthy
	tolerated               // wrong, but expected while the active node changes or a unit starts
	transient               // wrong, but often only briefly: the TTL decides
	bad                     // an error
	unstarted               // bad, because a unit has not started yet; its start is tolerated
)

func (h health) String() string {
	return [...]string{"unknown", "good", "tolerated", "transient", "bad", "unstarted"}[h]
}

// finding is one measurement, with a short text for operators.
//
// The text of a good finding must stay the same while nothing happens, so it has no measured
// number. The agent writes each new text to Consul's servers, and accepts no posts while it waits
// for them. If their disk stalls, all checks expire, and the active node's session ends with them.
type finding struct {
	health health
	text   string
}

// rules are the options that a decision depends on.
type rules struct {
	ttl      time.Duration
	failFast bool
}

// history is the state that a check keeps between measurements.
type history struct {
	good    time.Time // when it was last good; initially the start time
	failing bool      // the last status posted was failing
}

// action is what to post to the agent.
type action uint8

const (
	nothing action = iota // let the TTL run
	pass
	fail
)

func (a action) String() string { return [...]string{"left to its TTL", "passes", "fails"}[a] }

// decision is an action and the output to post with it.
type decision struct {
	post action
	text string
	good bool // the measurement was good
}

// decide returns what to post. With check_fail_fast, an error fails the check at once. Otherwise,
// and for transient problems, nothing is posted until the check has not been good for a whole TTL.
// Consul would fail it then anyway, but without the reason.
func decide(now time.Time, r rules, h history, f finding) (decision, history) {
	switch {
	case f.health == good:
		return decision{pass, f.text, true}, history{good: now}
	case f.health == unstarted: // leaves no failure behind, so the start is tolerated
		d, _ := decide(now, r, h, finding{bad, f.text})
		return d, h
	case f.health == bad && r.failFast:
		h.failing = true
		return decision{fail, f.text, false}, h
	case f.health == tolerated && !h.failing:
		return decision{pass, f.text, false}, h
	case now.Sub(h.good) >= r.ttl:
		h.failing = true
		return decision{fail, f.text, false}, h
	}
	return decision{nothing, f.text, false}, h
}

// judgeRole checks that the database has the right role: primary on the active node, and otherwise
// a standby that streams from it. Any other role is tolerated for one TTL after the active node
// changes.
func judgeRole(now time.Time, ttl time.Duration, self string, s situation, r Role) finding {
	if !s.known {
		return finding{unknown, "the state of the cluster is not known yet"}
	}
	if r.Primary == cluster.Unknown {
		return finding{unknown, "it is not known whether the database is a primary"}
	}
	f := judgeSteadyRole(self, s.view, r)
	if f.health != good && now.Sub(s.changed) < ttl {
		return finding{tolerated, "the active node is changing: " + f.text}
	}
	return f
}

// judgeSteadyRole is judgeRole without the tolerance after a change.
func judgeSteadyRole(self string, v cluster.View, r Role) finding {
	active := v.Leader.Node
	holdsLock := v.Leader.Held && active == self
	switch {
	case r.Primary == cluster.Yes && holdsLock:
		return finding{good, fmt.Sprintf("primary, timeline %d, epoch %d", r.Timeline, v.Leader.Epoch)}
	case r.Primary == cluster.Yes && v.Elected.Node == self:
		return finding{transient, fmt.Sprintf("primary, timeline %d, but without the leader lock", r.Timeline)}
	case r.Primary == cluster.Yes:
		return finding{bad, "primary, but the active node is " + cmp.Or(active, "nobody")}
	case holdsLock && v.Leader.Ready:
		return finding{bad, "standby, but this is the active node"}
	case holdsLock:
		return finding{transient, "standby, about to be promoted"}
	}
	return judgeStandby(v, r)
}

// unhealthyLag is how much WAL a healthy standby may have left to replay. A failover waits for all
// of it.
const unhealthyLag = 1 << 30

const replayPaused = "replay is paused, by pg_wal_replay_pause() or because a limit such as max_connections is lower than " +
	"on the primary. understudy raises limits and restarts PostgreSQL, unless the cluster is paused"

// judgeStandby checks that a standby streams from the right node and keeps up.
func judgeStandby(v cluster.View, r Role) finding {
	from := nodeAt(v, r.UpstreamHost)
	expected := cmp.Or(v.Leader.Node, v.Elected.Node)
	switch {
	case r.ReplayPaused:
		return finding{bad, replayPaused}
	case expected == "":
		return finding{transient, "standby, and no node is active"}
	case r.UpstreamHost == "":
		return finding{transient, "standby, follows nobody; the active node is " + expected}
	case from != expected && from != v.Elected.Node:
		return finding{bad, fmt.Sprintf("follows %s, but the active node is %s", from, expected)}
	case !r.Streaming:
		return finding{transient, "standby, not streaming from " + from}
	case r.LagBytes > unhealthyLag:
		return finding{transient, fmt.Sprintf("replay is %s behind %s; look for a long query or a slow disk here",
			cluster.FormatBytes(r.LagBytes), from)}
	}
	return finding{good, fmt.Sprintf("streaming from %s, timeline %d", from, r.Timeline)}
}

// nodeAt returns the name of the member with the address host, or host if there is none.
func nodeAt(v cluster.View, host string) string {
	for name, n := range v.Nodes {
		if n.Address == host || net.ParseIP(host) != nil && net.ParseIP(host).Equal(net.ParseIP(n.Address)) {
			return name
		}
	}
	return host
}

// unitState is the observed state of one unit.
type unitState struct {
	name   string
	active cluster.Tri
	detail string

	restarted bool // automatically, since the last observation
}

// trouble tracks a period in which a unit did not run steadily.
type trouble struct {
	since  time.Time // when it was first seen not running
	active time.Time // since when it has been running again; zero if it is not
	hasRun bool      // it has been running again at some time
}

// readyTimeout is how long a unit may take to become ready once systemd has begun to start it.
const readyTimeout = time.Minute

// next returns the trouble after an observation, or false once the unit has run for a TTL. The time
// of its first start does not count against a unit.
func (t trouble) next(now time.Time, ttl time.Duration, runs bool) (trouble, bool) {
	switch {
	case !runs:
		return trouble{since: cmp.Or(t.since, now), hasRun: t.hasRun}, true
	case t.since.IsZero():
		return t, false
	case !t.hasRun:
		return trouble{since: now, active: now, hasRun: true}, true
	}
	t.active = cmp.Or(t.active, now)
	return t, now.Sub(t.active) < ttl
}

// judgeServices checks that all units run. A unit may take one TTL to restart, and readyTimeout to
// become ready. One that dies again within a TTL of its start is in a crash loop.
func judgeServices(now time.Time, ttl time.Duration, units []unitState, before map[string]trouble) (finding, map[string]trouble) {
	after := map[string]trouble{}
	var down, restarting, starting []string
	for _, u := range units {
		t := before[u.name]
		if u.restarted { // it was down, even if no observation saw that
			t, _ = t.next(now, ttl, false)
		}
		t, troubled := t.next(now, ttl, u.active == cluster.Yes)
		if !troubled {
			continue
		}
		after[u.name] = t
		switch lasts := now.Sub(t.since); {
		case u.active == cluster.No:
			down = append(down, describe(u))
		case u.active == cluster.Yes && lasts >= ttl:
			restarting = append(restarting, u.name+" (restarted recently)")
		case u.active == cluster.Yes:
		case strings.HasPrefix(u.detail, "start") && lasts < max(ttl, readyTimeout): // also start-pre and others
			starting = append(starting, describe(u))
		case lasts >= ttl:
			down = append(down, fmt.Sprintf("%s for %s", describe(u), lasts.Round(time.Second)))
		default:
			restarting = append(restarting, describe(u))
		}
	}
	list := func(names []string) string { return strings.Join(slices.Sorted(slices.Values(names)), ", ") }
	switch {
	case len(down) > 0:
		return finding{bad, "not running: " + list(down)}, after
	case len(restarting) > 0:
		return finding{transient, "waiting for " + list(restarting)}, after
	case len(starting) > 0:
		return finding{tolerated, "waiting for " + list(starting)}, after
	case len(units) == 0:
		return finding{good, "no units to run"}, after
	}
	return finding{good, fmt.Sprintf("%d of %d units run", len(units), len(units))}, after
}

func describe(u unitState) string {
	if u.detail == "" {
		return u.name
	}
	return fmt.Sprintf("%s (%s)", u.name, u.detail)
}

// judgeFiles checks in file-sync's report that the folders are in sync.
func judgeFiles(now time.Time, staleAfter time.Duration, f cluster.FilesReport) finding {
	switch {
	case f.At.Sub(now) > staleAfter:
		return finding{bad, "the report of file-sync is dated in the future"}
	case f.Problem != "":
		return finding{bad, f.Problem}
	case f.OldCopy != "":
		return finding{bad, f.OldCopy}
	case f.Unlinked != "":
		return finding{bad, f.Unlinked}
	case f.Complete == cluster.Unknown && f.Sending:
		return finding{transient, "scanning the folders"}
	case f.Complete == cluster.Unknown:
		return finding{bad, "not compared with the active node: file-sync scans, or cannot reach it, or one of its folders does not work"}
	case f.KeepsUp() && f.Sending:
		return finding{good, fmt.Sprintf("sending, epoch %d", f.Epoch)}
	case f.KeepsUp():
		return finding{good, "in sync"}
	case f.Lacks.Changes > 0:
		return finding{bad, cluster.LagHint + f.Lacks.String()}
	}
	return finding{transient, "reverting changes that were made on this node"}
}

func judgeStorage(free int64, full bool, err error) finding {
	switch {
	case err != nil:
		return finding{bad, "takes no writes: " + shortError(context.Background(), err)}
	case full:
		return finding{bad, fmt.Sprintf("%s: %d MB are free", cluster.FullHint, free>>20)}
	}
	return finding{good, "takes writes"}
}

// judgeHanging judges a write that has not finished. The check fails one TTL after the last write
// that succeeded.
func judgeHanging(lasts, ttl time.Duration) finding {
	text := fmt.Sprintf("hangs: %s for %s", cluster.HangHint, lasts.Round(time.Second))
	if lasts < ttl {
		return finding{transient, text}
	}
	return finding{bad, text}
}
