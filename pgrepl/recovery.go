package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// Recovery says where a restored base backup finds its WAL.
type Recovery struct {
	Command  string   // restore_command
	Env      []string // for that command
	Timeline wal.Timeline
	History  string // the text of that timeline's history file
	Progress func(string)
}

// Recovered says where recovery has ended.
type Recovered struct {
	LastCommit time.Time // zero if no commit came after the base backup
	End        wal.LSN   // where the last record begins that recovery has read
	OutOfWAL   bool      // the WAL ended before the target
	ByLSN      bool      // the target was an LSN instead of a time
	LacksRole  bool      // AdminRole cannot log in, as after a teardown

	// ArchiveEnd is where the timeline's archived WAL ended before recovery. Whoever has listed the
	// archive sets it.
	ArchiveEnd wal.LSN

	// HalfDropped names the databases that a DROP DATABASE has destroyed without a commit. Recovery
	// to a time replays everything before the next commit, so the drop may be from after that time.
	HalfDropped []string
	LastXID     uint32 // of the last commit that the promoted server has replayed; zero: none

	// MissingLocales names the locales of databases that this host lacks. PostgreSQL refuses every
	// session in such a database.
	MissingLocales []string

	Subscriptions []string // each as "NAME in DATABASE"
}

var (
	logRestored    = regexp.MustCompile(`restored log file "(\w+)"`)
	logLastCommit  = regexp.MustCompile(`last completed transaction was at log time (.*)`)
	logFetchFailed = regexp.MustCompile(`could not restore file "\w+" from archive`)
	logRedoDone    = regexp.MustCompile(`redo done at (\w+/\w+)`)

	// With hot_standby, replay pauses at a limit that is too low, as if it had reached its target.
	// Without, it fails only when it needs room for a prepared transaction.
	logLowLimit = regexp.MustCompile(`insufficient parameter settings|maximum number of prepared transactions reached`)
)

// recover is run in archive recovery.
func (s *Scratch) recover(ctx context.Context, r Recovery, settings []setting, do func() error) (got Recovered, err error) {
	// A tablespace that is created after this check has no pages before the target.
	if err := s.host.RefuseTablespaces(s.DataDir); err != nil {
		return got, err
	}
	if r.Timeline > 1 {
		err = s.write(s.Backups.WALFile(r.Timeline.HistoryFile()), r.History)
	}
	if err := errors.Join(err, s.user.remove(filepath.Join(s.DataDir, standbySignal)), s.write(filepath.Join(s.DataDir, recoverySignal), "")); err != nil {
		return got, err
	}
	var complaint string
	var hitLimit bool
	op := command.Op{Label: "replay the WAL", Env: r.Env, Line: func(line string) {
		hitLimit = hitLimit || logLowLimit.MatchString(line)
		if m := logRestored.FindStringSubmatch(line); m != nil {
			r.Progress("replaying WAL segment " + m[1])
		} else if m := logLastCommit.FindStringSubmatch(line); m != nil {
			got.LastCommit, _ = time.Parse("2006-01-02 15:04:05.999999-07", m[1])
		} else if m := logRedoDone.FindStringSubmatch(line); m != nil {
			got.End = lsnOrZero(m[1])
		} else if strings.Contains(line, "recovery ended before configured recovery target was reached") {
			got.OutOfWAL = true
		} else if complaint == "" && isReplayFailure(line) {
			complaint = line
		} else if strings.HasSuffix(complaint, ":") { // the cause is on the next line
			complaint += " " + line
		} else if fetch := logFetchFailed.FindString(line); fetch != "" { // pgBackRest may not name the segment
			complaint = fetch + ": " + complaint
		}
	}}
	before, _ := s.Data.ControlData(ctx) // run reports the error
	// A failed fetch ends recovery. With prefetching, that could be the segment after the target.
	err = s.run(ctx, op, append(settings, setting{"restore_command", r.Command}, setting{"recovery_prefetch", "off"},
		setting{"recovery_target_timeline", strconv.Itoa(int(r.Timeline))}), do)
	if errors.Is(err, ErrNoSpace) { // any complaint is a result of the shutdown
		return got, err
	}
	// Replay has written the primary's new limits to pg_control, where run finds them.
	if hitLimit {
		after, _ := s.Data.ControlData(ctx)
		for name, n := range after.limits {
			if n > before.limits[name] {
				return s.recover(ctx, r, settings, do)
			}
		}
	}
	if err != nil && ctx.Err() == nil && complaint != "" && refusal(err) == nil {
		err = fmt.Errorf("%s: %s", op.Label, complaint)
	}
	return got, err
}

// RecoverTo replays the commits up to a time, and leaves a cleanly stopped primary on timeline
// next. PostgreSQL knows that it has reached the time only by a later commit. If the WAL ends
// before one, RecoverTo succeeds only if it has replayed WAL from last on.
func (s *Scratch) RecoverTo(ctx context.Context, r Recovery, at time.Time, last wal.LSN, next wal.Timeline) (Recovered, error) {
	return s.recoverTo(ctx, r, last, next, setting{"recovery_target_time", at.UTC().Format("2006-01-02 15:04:05.999999+00")})
}

// RecoverBefore is like RecoverTo, but replays the records that begin before an LSN.
func (s *Scratch) RecoverBefore(ctx context.Context, r Recovery, before, last wal.LSN, next wal.Timeline) (Recovered, error) {
	got, err := s.recoverTo(ctx, r, last, next, setting{"recovery_target_lsn", before.String()}, setting{"recovery_target_inclusive", "off"})
	got.ByLSN = true
	return got, err
}

func (s *Scratch) recoverTo(ctx context.Context, r Recovery, last wal.LSN, next wal.Timeline, target ...setting) (got Recovered, err error) {
	err = s.fork(ctx, r, next, func() (err error) {
		got, err = s.promoteAt(ctx, r, target...)
		switch {
		case got.OutOfWAL && got.End < last:
			return fmt.Errorf("the archived WAL is missing or damaged after %s: %w", got.End, err)
		case got.OutOfWAL: // stop at that record, because more WAL may have been archived meanwhile
			var again Recovered
			again, err = s.promoteAt(ctx, r, setting{"recovery_target_lsn", got.End.String()})
			got.LacksRole, got.LastXID, got.HalfDropped, got.MissingLocales = again.LacksRole, again.LastXID, again.HalfDropped, again.MissingLocales
			got.Subscriptions = again.Subscriptions
		}
		return err
	})
	return got, err
}

// RecoverToCommit is like RecoverTo, but replays nothing after the commit of a transaction. It
// stops at the end of the base backup if the commit came before that, or if xid is zero.
func (s *Scratch) RecoverToCommit(ctx context.Context, r Recovery, xid uint32, next wal.Timeline) (got Recovered, err error) {
	err = s.fork(ctx, r, next, func() (err error) {
		if xid != 0 {
			got, err = s.promoteAt(ctx, r, setting{"recovery_target_xid", fmt.Sprint(xid)})
			if err == nil || !strings.Contains(err.Error(), "stop point is before consistent recovery point") {
				return err
			}
		}
		got, err = s.promoteAt(ctx, r, setting{"recovery_target", "immediate"})
		return err
	})
	return got, err
}

// fork calls promote, and makes it continue on timeline next.
func (s *Scratch) fork(ctx context.Context, r Recovery, next wal.Timeline, promote func() error) error {
	// PostgreSQL takes the first number above the target for which it finds no history file.
	var placeholders []string
	for tl := r.Timeline + 1; tl < next; tl++ {
		if err := ctx.Err(); err != nil {
			return err
		}
		file := s.Backups.WALFile(tl.HistoryFile())
		if err := s.write(file, ""); err != nil {
			return err
		}
		placeholders = append(placeholders, file)
	}
	if err := promote(); err != nil {
		return err
	}
	return errors.Join(s.user.remove(placeholders...), s.trimHistory(ctx, max(next, r.Timeline+1)))
}

// afterRecoverySQL returns Recovered's LastXID, HalfDropped and Subscriptions. Since version 15.4,
// DROP DATABASE first sets the connection limit to -2. Before that, only the missing directory
// shows it.
const afterRecoverySQL = `select coalesce((pg_last_committed_xact()).xid::text::bigint, 0), array(
	select datname::text from pg_database d join pg_tablespace t on t.oid = dattablespace
	where datconnlimit = -2 or spcname = 'pg_default' and (pg_stat_file('base/' || d.oid, true)).isdir is null order by 1), array(
	select format('%I in %I', subname, datname) from pg_subscription join pg_database d on d.oid = subdbid order by 1)`

// promoteAt recovers to a target, and promotes the server there.
func (s *Scratch) promoteAt(ctx context.Context, r Recovery, target ...setting) (Recovered, error) {
	var xid uint32
	var lacksRole bool
	var halfDropped, missingLocales, subscriptions []string
	// Without hot_standby, the server accepts sessions only after its promotion.
	got, err := s.recover(ctx, r, append([]setting{{"hot_standby", "off"}, {"recovery_target_action", "promote"}}, target...), func() error {
		err := s.sessions.row(ctx, afterRecoverySQL, nil, &xid, &halfDropped, &subscriptions)
		if lacksRole = hasNoRole(err); lacksRole {
			return nil // no cluster ran at that time
		}
		if err == nil {
			missingLocales, err = s.missingLocales(ctx)
		}
		return err
	})
	got.LacksRole, got.LastXID, got.HalfDropped, got.MissingLocales = lacksRole, xid, halfDropped, missingLocales
	got.Subscriptions = subscriptions
	return got, err
}

// missingLocales tries the locales of the databases as a setting. A session in each database could
// run its owner's code.
func (s *Scratch) missingLocales(ctx context.Context) (missing []string, err error) {
	var names []string
	if err := s.sessions.row(ctx, `select array(select distinct unnest(array[datcollate, datctype]::text[])
		from pg_database where datallowconn order by 1)`, nil, &names); err != nil {
		return nil, err
	}
	const invalidParameterValue = "22023"
	for _, name := range names {
		err := s.sessions.sql(ctx, "select set_config('lc_time', $1, true)", name)
		if refused := refusal(err); refused != nil && refused.Code == invalidParameterValue {
			missing = append(missing, name)
		} else if err != nil {
			return nil, err
		}
	}
	return missing, nil
}

// trimHistory corrects the history of a new timeline. PostgreSQL names the target timeline as its
// parent, even if recovery has stopped on an earlier one.
func (s *Scratch) trimHistory(ctx context.Context, tl wal.Timeline) error {
	return s.user.Do(func() error {
		history, err := s.Data.History(ctx, tl)
		if err != nil || len(history) == 0 {
			return cmp.Or(err, fmt.Errorf("timeline %d has no history", tl))
		}
		text, start := "", history[len(history)-1].LSN
		for _, fork := range history {
			if text += fmt.Sprintf("%d\t%s\tended\n", fork.Timeline, min(fork.LSN, start)); fork.LSN >= start {
				break
			}
		}
		return s.user.writeFile(s.Backups.WALFile(tl.HistoryFile()), text, 0o600)
	})
}

// isReplayFailure reports whether a log line is an error of pgBackRest, or a fatal one of
// PostgreSQL. A connection that is refused because the server is not ready is no failure.
func isReplayFailure(line string) bool {
	return strings.Contains(line, "ERROR: [") ||
		strings.HasPrefix(line, "FATAL") && !strings.Contains(line, "the database system is")
}
