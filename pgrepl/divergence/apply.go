package divergence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster"
)

// Report is the result of Apply.
type Report struct {
	ID        string     `json:"id"`
	Committed bool       `json:"committed"` // false for a dry run
	Applied   int        `json:"applied"`   // changes applied and sequences advanced
	Before    int        `json:"before"`    // changes that the database has already
	Conflicts []Conflict `json:"conflicts"`
	// Risks lists the reasons why rows may refer to a missing or an unrelated row afterwards.
	Risks []string `json:"risks,omitempty"`
}

// Conflict is a change that was skipped because it, or its transaction, does not fit the database.
type Conflict struct {
	Change Change `json:"change"`
	Reason string `json:"reason"`
}

// BreaksReferences reports whether there are Risks.
func (r Report) BreaksReferences() bool { return len(r.Risks) > 0 }

// skipDatabase reports all changes of a database as conflicts. No row of it is applied, so none can
// break a reference.
func (r *Report) skipDatabase(changes []Change, reason string) {
	for _, c := range changes {
		r.Conflicts = append(r.Conflicts, Conflict{c, reason})
	}
}

// keyLeftOut is the risk of a conflict in a change that gives a row a new key. Other changes may
// refer to that key. Foreign keys cannot tell which, because many applications declare none.
const keyLeftOut = "an insert or a change of a key is left out"

// Connect opens a superuser's session on a database of the active node. It must pass the settings,
// and those of package pinned, as startup parameters, so that RESET returns to them.
type Connect func(ctx context.Context, database string, settings map[string]string) (*pgx.Conn, error)

// Options says what Apply may do.
type Options struct {
	Commit bool // false rolls everything back, which gives an exact dry run
	// AllowBrokenReferences commits even if Report.BreaksReferences, and checks no foreign keys then.
	AllowBrokenReferences bool
}

// ErrBrokenReferences means that Apply refused to commit because of Report.BreaksReferences.
var ErrBrokenReferences = errors.New("rows may refer to a missing row, or to an unrelated row with the same key")

// ErrLocked means that Apply has rolled back, because it needs a lock that another session holds.
var ErrLocked = errors.New("another session has locked a row or a table that the export changes")

// Apply applies an export to the active node, in one transaction per database. A change conflicts
// if its row is missing, was changed after the fork, or its key already exists. Apply then skips
// and reports all changes of the original transaction. It also skips a transaction that changed the
// schema.
//
// Each transaction records its changes in the table understudy.applied, so no change is applied
// twice. An error leaves the failing database unchanged and earlier ones applied, and the call can
// be repeated. Apply also skips a transaction that this database has committed itself.
//
// Triggers and foreign keys do not fire, because the export already contains their effects. Apply
// checks the foreign keys before it commits. Each change runs as the owner of its table.
func Apply(ctx context.Context, s Summary, changes io.Reader, connect Connect, o Options) (Report, error) {
	r := Report{ID: s.ID, Committed: o.Commit, Conflicts: []Conflict{}}
	if err := s.checkReadable(); err != nil {
		return r, err
	}
	for _, reason := range s.Missing {
		r.Risks = append(r.Risks, "the export is incomplete: "+reason)
	}
	byDatabase := map[string][]Change{}
	var order []string
	note := func(db string) {
		if _, ok := byDatabase[db]; !ok {
			order, byDatabase[db] = append(order, db), nil
		}
	}
	err := Changes(changes, func(c Change) error {
		note(c.Database)
		byDatabase[c.Database] = append(byDatabase[c.Database], c)
		return nil
	})
	if err != nil {
		return r, err
	}
	for _, seq := range s.Sequences {
		note(seq.Database)
	}
	for _, db := range order {
		if err := applyTo(ctx, s, db, byDatabase[db], connect, o, &r); err != nil {
			return r, fmt.Errorf("apply divergence %s to database %s: %w", s.ID, db, err)
		}
	}
	return r, nil
}

var settings = map[string]string{
	"client_encoding": "UTF8", "session_replication_role": "replica",

	// Apply must give way in a deadlock. Each session looks for one only once, when it has waited for
	// its deadlock_timeout, and aborts itself if it finds one. So Apply looks at once, and stops
	// waiting long before a session looks that began to wait later. The default is 1 s.
	"deadlock_timeout": "1ms", "lock_timeout": "200ms",
}

// SQLSTATE codes.
const deadlockDetected, lockNotAvailable, unknownDatabase = "40P01", "55P03", "3D000"

// AppliedTable is the schema and name of the table in which Apply records its changes.
var AppliedTable = [2]string{"understudy", "applied"}

// JobsSchema holds the tables of the job queue.
const JobsSchema = "understudy_jobs"

// JobTable is the schema and name of the table that holds the jobs.
var JobTable = [2]string{JobsSchema, "river_job"}

var errDryRun = errors.New("rolled back")

func applyTo(ctx context.Context, s Summary, db string, changes []Change, connect Connect, o Options, r *Report) error {
	c, err := connect(ctx, db, settings)
	if pg, ok := errors.AsType[*pgconn.PgError](err); ok && pg.Code == unknownDatabase {
		r.skipDatabase(changes, "the database is missing")
		return nil
	}
	if err != nil {
		return err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		_ = c.Close(ctx) // nothing depends on a clean close
	}()
	var oid uint32
	if err := c.QueryRow(ctx, "select oid from pg_database where datname = current_database()").Scan(&oid); err != nil {
		return err
	}
	// A role with CREATEDB can swap the names of its databases, and so pass its rows off as another
	// owner's.
	if exported, known := s.DatabaseOIDs[db]; known && oid != exported {
		r.skipDatabase(changes, "another database has this name now")
		return nil
	}
	report := *r
	err = pgx.BeginFunc(ctx, c, func(tx pgx.Tx) error {
		a := applier{tx: tx, sum: s, options: o, report: &report, partial: s.partialTransactions(),
			gainedValues: map[string]bool{}, lostValues: map[string]bool{},
			touched: map[string]bool{}, leftOut: map[string]bool{}, tables: map[string]definition{}}
		if err := a.all(ctx, db, changes); err != nil {
			return err
		}
		if !r.Committed {
			return errDryRun
		}
		return nil
	})
	if err == nil || errors.Is(err, errDryRun) {
		*r = report
		return nil
	}
	if pg, ok := errors.AsType[*pgconn.PgError](err); ok && (pg.Code == deadlockDetected || pg.Code == lockNotAvailable) {
		return ErrLocked
	}
	return err
}

// applier applies the changes of one database in one transaction.
type applier struct {
	tx      pgx.Tx
	sum     Summary
	options Options
	report  *Report
	touched map[string]bool // rows that this transaction has changed
	leftOut map[string]bool // rows with a change that was left out
	partial map[uint32]bool // see Summary.partialTransactions
	earlier string          // array of the commit times of earlier calls for these changes

	applied []Change
	tables  map[string]definition

	// The tables with applied inserts or updates, and those with applied updates or deletes.
	gainedValues, lostValues map[string]bool
}

func (a *applier) all(ctx context.Context, db string, changes []Change) error {
	if _, err := a.tx.Exec(ctx, recordSQL, pgx.QueryExecModeSimpleProtocol); err != nil {
		return fmt.Errorf("create the table understudy.applied: %w", err)
	}
	done, err := a.findDone(ctx, changes)
	if err != nil {
		return fmt.Errorf("read what was applied: %w", err)
	}
	if err := a.changes(ctx, db, changes, done); err != nil {
		return err
	}
	if a.options.Commit && !a.options.AllowBrokenReferences && a.report.BreaksReferences() {
		// This comes before the sequences, which no rollback resets.
		return fmt.Errorf("%w: %s", ErrBrokenReferences, cluster.OneLine(strings.Join(a.report.Risks, "; ")))
	}
	if err := a.record(ctx); err != nil {
		return fmt.Errorf("record what was applied: %w", err)
	}
	for _, seq := range a.sum.Sequences {
		if seq.Database != db {
			continue
		}
		if err := a.sequence(ctx, seq); err != nil {
			return err
		}
	}
	return nil
}

// changes applies the changes that are not done yet.
func (a *applier) changes(ctx context.Context, db string, changes []Change, done map[int]bool) error {
	if _, err := a.tx.Exec(ctx, beginSQL); err != nil {
		return fmt.Errorf("create the schema understudy_apply: %w", err)
	}
	pending := slices.DeleteFunc(slices.Clone(changes), func(c Change) bool { return done[c.N] })
	a.report.Before += len(changes) - len(pending)
	for _, original := range byTransaction(pending) {
		if err := a.transaction(ctx, original); err != nil {
			return err
		}
	}
	if !a.options.Commit || !a.options.AllowBrokenReferences {
		if err := a.checkForeignKeys(ctx, db); err != nil {
			return fmt.Errorf("check the foreign keys: %w", err)
		}
	}
	if _, err := a.tx.Exec(ctx, endSQL); err != nil {
		return fmt.Errorf("fire the deferred triggers: %w; disable them and repeat the command", err)
	}
	return nil
}

// byTransaction splits changes, which are in commit order, into their transactions.
func byTransaction(changes []Change) (list [][]Change) {
	start := 0
	for i, c := range changes {
		if i+1 == len(changes) || changes[i+1].XID != c.XID {
			list, start = append(list, changes[start:i+1]), i+1
		}
	}
	return list
}

// transaction applies all changes of one original transaction, or reports them all as conflicts.
func (a *applier) transaction(ctx context.Context, changes []Change) error {
	if _, err := a.tx.Exec(ctx, "savepoint original"); err != nil {
		return err
	}
	reasons, first := make([]string, len(changes)), -1
	for i, c := range changes {
		var err error
		if reasons[i], err = a.applyChange(ctx, c); err != nil {
			return fmt.Errorf("change %d: %w", c.N, err)
		}
		if first < 0 && reasons[i] != "" {
			first = i
		}
	}
	if first >= 0 {
		for i, c := range changes {
			a.leaveOut(c, cmp.Or(reasons[i], fmt.Sprintf("its transaction has a conflict in change %d", changes[first].N)))
		}
		_, err := a.tx.Exec(ctx, "rollback to savepoint original; release savepoint original", pgx.QueryExecModeSimpleProtocol)
		return err
	}
	for _, c := range changes {
		a.report.Applied++
		a.applied = append(a.applied, c)
		if c.Op == Insert || c.Op == Update {
			a.gainedValues[regclass(c.Schema, c.Table)] = true
		}
		if c.Op == Update || c.Op == Delete {
			a.lostValues[regclass(c.Schema, c.Table)] = true
		}
	}
	_, err := a.tx.Exec(ctx, "release savepoint original")
	return err
}

// leaveOut records a conflict. Later changes of the row conflict too: an update holds the whole
// row, so it would bring in a part of the transaction that was left out.
func (a *applier) leaveOut(c Change, reason string) {
	a.report.Conflicts = append(a.report.Conflicts, Conflict{c, reason})
	// A schedule is enough to make the IDs of jobs collide. If that were a risk, the operator would
	// have to turn off the checks of the application's rows.
	if !c.isNewJob() && (c.Op == Insert || byKey(c.Key) != byKey(keyAfter(c.Key, c.New))) {
		a.report.Risks = add(a.report.Risks, keyLeftOut)
	}
	for _, row := range c.rows() {
		a.leftOut[row] = true
	}
}

// sequence advances a sequence to its exported value, and never moves it back. A dry run only
// counts it, because PostgreSQL does not roll back setval.
func (a *applier) sequence(ctx context.Context, s Sequence) error {
	name := regclass(s.Schema, s.Name)
	var ahead bool
	err := a.tx.QueryRow(ctx, `select coalesce((select case when increment_by > 0 then $2::bigint > coalesce(last_value, start_value - 1)
		else $2::bigint < coalesce(last_value, start_value + 1) end from pg_sequences
		where format('%I.%I', schemaname, sequencename)::regclass = to_regclass($1)), false)`, name, s.Last).Scan(&ahead)
	if err != nil {
		return fmt.Errorf("read sequence %s: %w", name, err)
	}
	if !ahead {
		return nil
	}
	a.report.Applied++
	if !a.report.Committed {
		return nil
	}
	if _, err := a.tx.Exec(ctx, "select setval(to_regclass($1), $2, $3)", name, s.Last, s.Called); err != nil {
		return fmt.Errorf("advance sequence %s: %w", name, err)
	}
	return nil
}
