package pgrepl

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// lockedQuorum is the quorum of every standby. No commit can meet it; see Nobody.
var lockedQuorum = cluster.Quorum{Members: []string{Nobody}, K: 1}

// standbyNames formats a quorum for synchronous_standby_names. It never uses a wildcard.
func standbyNames(q cluster.Quorum) string {
	if q.K == 0 {
		return ""
	}
	return fmt.Sprintf("ANY %d (%s)", q.K, quotedNames(q.Members))
}

func quotedNames(names []string) string {
	quoted := make([]string, len(names))
	for i, n := range names {
		quoted[i] = `"` + strings.ReplaceAll(n, `"`, `""`) + `"`
	}
	return strings.Join(quoted, ", ")
}

// parseStandbyNames is the inverse of standbyNames. It returns false for any other form, such as a
// priority list.
func parseStandbyNames(text string) (q cluster.Quorum, ok bool) {
	if strings.TrimSpace(text) == "" {
		return cluster.Quorum{}, true
	}
	rest, ok := strings.CutPrefix(text, "ANY ")
	if !ok {
		return q, false
	}
	k, rest, ok := strings.Cut(rest, " (")
	n, err := strconv.Atoi(k)
	if !ok || err != nil || !strings.HasSuffix(rest, ")") {
		return q, false
	}
	q.K = n
	for name := range strings.SplitSeq(strings.TrimSuffix(rest, ")"), ", ") {
		q.Members = append(q.Members, strings.Trim(name, `"`))
	}
	slices.Sort(q.Members)
	return q, true
}

// PreparePromotion does on a standby what EnsureSlots, SetQuorum and AllowClients(false) do. It
// needs one reload and one session for all three, because writes wait meanwhile.
func (s *Server) PreparePromotion(ctx context.Context, t cluster.FencingToken, nodes []string, q cluster.Quorum) (err error) {
	defer wrap(&err, "prepare the promotion")
	if err := s.Replication.EnsureSlots(ctx, t, nodes); err != nil {
		return err
	}
	setQuorum := func(ctx context.Context) error { return s.Replication.SetQuorum(ctx, q) }
	if err := s.Access.applyHBA(ctx, false, setQuorum); err != nil {
		return err
	}
	return s.Access.terminateClients(ctx)
}

// priorityList formats the setting through which SetQuorum changes k.
func priorityList(q cluster.Quorum) string {
	return fmt.Sprintf("FIRST %d (%s)", q.K, quotedNames(append([]string{Nobody}, q.Members...)))
}

// minimumQuorum returns the quorum that commits at least wait for under a setting. Unlike
// parseStandbyNames it reads a priorityList too, which remains when a change of k times out.
func minimumQuorum(text string) (cluster.Quorum, bool) {
	rest, isList := strings.CutPrefix(text, "FIRST ")
	if !isList {
		return parseStandbyNames(text)
	}
	q, ok := parseStandbyNames("ANY " + rest)
	q.Members = slices.DeleteFunc(q.Members, func(name string) bool { return name == Nobody })
	return q, ok && text == priorityList(q)
}

// SetQuorum makes commits wait for q; with an empty quorum they do not wait. It returns when every
// standby's walsender uses q and no session commits under the old quorum. On a standby q applies
// from the promotion on. Follow locks the quorum again, so call SetQuorum between Detach and
// Promote.
//
// There is one exception. If the quorum was empty, sessions start to wait only when the
// checkpointer tells them to, and only a checkpoint proves that it has. On a primary that can take
// minutes, so the caller must take the checkpoint.
//
// Retry after an error. Without a server it writes the file, and the error wraps ErrNotRunning.
func (r *Replication) SetQuorum(ctx context.Context, q cluster.Quorum) (err error) {
	defer wrap(&err, "set synchronous standbys to %s", q)
	if q.K < 0 || q.K > len(q.Members) {
		return fmt.Errorf("invalid quorum: %d of %d members", q.K, len(q.Members))
	}
	for _, name := range q.Members {
		if err := cluster.CheckName(name); err != nil && name != Nobody {
			return err
		}
	}
	d, err := r.settings.readDynamic()
	if err != nil {
		return err
	}
	before, known := parseStandbyNames(d.standbys)
	if known && before.K == 0 {
		r.waitedForNobody.Store(true)
	}
	var standby bool
	if err := r.sessions.row(ctx, "select pg_is_in_recovery()", nil, &standby); err != nil {
		_, failed := r.settings.change(ctx, func(d *dynamic) { d.standbys = standbyNames(q) })
		if failed != nil {
			return failed
		}
		return err
	}
	if !standby && q.K > 0 && (!known || before.K > 0 && q.K != before.K) {
		// pg_stat_replication shows each walsender's priority but not k, so a change of k alone is
		// invisible. Go through a priority list that starts with Nobody. It changes every priority, and
		// requires no fewer confirmations than q.
		if err := r.applyNames(ctx, priorityList(q), q.Members, func(priority int) bool { return priority > 1 }); err != nil {
			return err
		}
	}
	members := q.Members
	if standby || q.K == 0 {
		members = nil
	}
	if err := r.applyNames(ctx, standbyNames(q), members, func(priority int) bool { return priority == 1 }); err != nil {
		return err
	}
	if standby && q.K > 0 && r.waitedForNobody.Load() {
		if err := r.sessions.sql(ctx, "checkpoint"); err != nil {
			return err
		}
	}
	r.waitedForNobody.Store(false)
	return nil
}

// applyNames sets synchronous_standby_names, always by a reload. It waits until the walsenders of
// members show a priority that seen accepts, and those of other standbys show none. It ignores
// other clients, whose priority may never be the expected one; see falseStandbySQL.
func (r *Replication) applyNames(ctx context.Context, names string, members []string, seen func(priority int) bool) error {
	if err := r.settings.apply(ctx, func(d *dynamic) { d.standbys = names; forceReload(d) }); err != nil {
		return err
	}
	return wait.Until(ctx, pollInterval, func() (bool, error) {
		inEffect := true
		err := r.sessions.with(ctx, func(c *pgx.Conn) error {
			rows, err := c.Query(ctx, `select application_name, coalesce(sync_priority, 0) from pg_stat_replication
				where state in ('streaming', 'catchup') and usename = '`+ReplicaRole+`'`)
			if err != nil {
				return err
			}
			var name string
			var priority int
			_, err = pgx.ForEachRow(rows, []any{&name, &priority}, func() error {
				inEffect = inEffect && (slices.Contains(members, name) == (priority > 0)) && (priority == 0 || seen(priority))
				return nil
			})
			return err
		})
		return inEffect, err
	})
}
