package divergence

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

func quote(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }

// regclass quotes a relation's name for a regclass value, which has no Unicode escapes.
func regclass(schema, name string) string { return quote(schema) + "." + quote(name) }

// quoteIdent quotes an identifier. It escapes line breaks, which would end an SQL comment.
func quoteIdent(name string) string {
	if !strings.ContainsAny(name, "\n\r") {
		return quote(name)
	}
	return "U&" + quote(strings.NewReplacer(`\`, `\\`, "\n", `\000a`, "\r", `\000d`).Replace(name))
}

// writeConnect writes psql's command to switch to a database.
func writeConnect(w io.Writer, database string) error {
	target := quote(database)
	switch {
	case strings.ContainsAny(database, "\n\r"):
		return fmt.Errorf("psql cannot connect to the database %q; use 'understudy divergence apply'", database)
	case strings.ContainsAny(database, "=:") || !isPlain(database): // psql would misread the name
		target = `-reuse-previous=on "postgresql:///` + strings.ReplaceAll(url.QueryEscape(database), "+", "%20") + `"`
	}
	_, err := fmt.Fprintf(w, "\n\\connect %s\n", target)
	return err
}

// literal quotes a value as an untyped literal, so that PostgreSQL parses it as the column's type.
func literal(v *string) string {
	if v == nil {
		return "null"
	}
	s := "'" + strings.ReplaceAll(*v, "'", "''") + "'"
	if strings.Contains(s, `\`) {
		return " E" + strings.ReplaceAll(s, `\`, `\\`)
	}
	return s
}

func (c Change) table() string { return quoteIdent(c.Schema) + "." + quoteIdent(c.Table) }

// only names the table without its INHERITS children. A change names the table that holds the row,
// so never a partitioned table, except in a truncate that also lists the partitions.
func (c Change) only() string { return "only " + c.table() }

// assigned returns the columns of New that the statement sets. PostgreSQL accepts no value for a
// generated column, and in an update none for an identity column. One that is known to have changed
// stays, so that the statement fails instead of losing the change.
func (c Change) assigned() []Column {
	return slices.DeleteFunc(slices.Clone(c.New), func(col Column) bool {
		return slices.Contains(c.Generated, col.Name) || c.Op == Update && c.isAlwaysIdentity(col) && !c.hasChanged(col)
	})
}

func (c Change) isAlwaysIdentity(col Column) bool { return slices.Contains(c.AlwaysIdentity, col.Name) }

// hasChanged reports whether the key or the old row has another value for a column.
func (c Change) hasChanged(col Column) bool {
	return slices.ContainsFunc(slices.Concat(c.Key, c.Old), func(old Column) bool {
		return old.Name == col.Name && literal(old.Value) != literal(col.Value)
	})
}

func insertSQL(c Change) string {
	cols := c.assigned()
	if len(cols) == 0 {
		return fmt.Sprintf("insert into %s default values", c.table())
	}
	names, values := make([]string, len(cols)), make([]string, len(cols))
	for i, col := range cols {
		names[i], values[i] = quoteIdent(col.Name), literal(col.Value)
	}
	return fmt.Sprintf("insert into %s (%s) overriding system value values (%s)", c.table(), strings.Join(names, ", "), strings.Join(values, ", "))
}

func updateSQL(c Change) string {
	return fmt.Sprintf("update %s set %s where %s", c.only(), assignments(c.assigned()), c.where())
}

func assignments(cols []Column) string {
	list := make([]string, len(cols))
	for i, col := range cols {
		list[i] = quoteIdent(col.Name) + " = " + literal(col.Value)
	}
	return strings.Join(list, ", ")
}

// byKey returns a condition on the key, which can use an index.
func byKey(key []Column) string {
	list := make([]string, len(key))
	for i, col := range key {
		list[i] = quoteIdent(col.Name) + " = " + literal(col.Value)
	}
	return strings.Join(list, " and ")
}

// byImage returns a condition that compares values as text, because some types have no equality.
// It avoids IS NULL and IS NOT NULL, which test the fields of a composite value.
func byImage(cols []Column) string {
	list := make([]string, len(cols))
	for i, col := range cols {
		name := quoteIdent(col.Name)
		switch {
		case col.Value == nil:
			list[i] = name + " is not distinct from null"
		case col.Type == "boolean":
			list[i] = name + " = " + literal(col.Value)
		default:
			list[i] = fmt.Sprintf("(%s is distinct from null and format('%%s', %[1]s) = %s)", name, literal(col.Value))
		}
	}
	return strings.Join(list, " and ")
}

// where returns a condition that matches at most one row, the target of an update or a delete.
func (c Change) where() string {
	if len(c.Key) > 0 {
		return byKey(c.Key)
	}
	return fmt.Sprintf("ctid = (select ctid from %s where %s limit 1)", c.only(), byImage(c.Old))
}

// isNewJob reports whether the change adds a job to the queue.
func (c Change) isNewJob() bool { return c.Op == Insert && [2]string{c.Schema, c.Table} == JobTable }

// enqueueSQL adds a job as the application does, because the owner of its tables cannot write to
// JobTable. A job that is refused must not roll back the rows of its transaction. The statement has
// one line, so an operator who deletes it leaves no open quote that turns values into commands.
func enqueueSQL(c Change) string {
	values := map[string]*string{}
	for _, col := range c.New {
		values[col.Name] = col.Value
	}
	return "do " + literal(new(fmt.Sprintf(`declare job text := %s; given text := %s; begin perform %s.enqueue(job, given::jsonb); `+
		`exception when others then set local client_min_messages = warning; `+
		`raise warning 'the job %% with %% is not enqueued: %%', job, given, sqlerrm; end`,
		literal(values["queue"]), literal(values["args"]), JobsSchema)))
}

// SQL returns the change as a statement to review and run by hand. It does not check for conflicts.
// A truncate, or a change that identifies no row or sets no column, becomes a comment.
func (c Change) SQL() string {
	switch {
	case !c.Identified():
		return fmt.Sprintf("-- %s of an unknown row of %s: the table had no replica identity", c.Op, c.table())
	case c.isNewJob():
		return enqueueSQL(c) + ";"
	case c.Op == Insert:
		return insertSQL(c) + ";"
	case c.Op == Update && len(c.assigned()) == 0:
		return fmt.Sprintf("-- update of %s that sets no column", c.table())
	case c.Op == Update:
		return updateSQL(c) + ";"
	case c.Op == Delete:
		return fmt.Sprintf("delete from %s where %s;", c.only(), c.where())
	}
	return fmt.Sprintf("-- truncate %s;", c.only())
}

// SQL returns a statement that advances the sequence to this value, and never moves it back.
func (s Sequence) SQL() string {
	return fmt.Sprintf(`select setval(seqrelid, %[1]d, %[2]t) from %[3]s.%[4]s s join pg_sequence on seqrelid = s.tableoid
  where case when seqincrement > 0 then (%[1]d, %[2]t) > (last_value, is_called) else (last_value, %[2]t) > (%[1]d, is_called) end;`,
		s.Last, s.Called, quoteIdent(s.Schema), quoteIdent(s.Name))
}

// scriptAdvice heads the script. The script does not set session_replication_role: that needs a
// superuser, and also turns off foreign keys and deferrable constraints, which are its only checks.
const scriptAdvice = `-- Run this as the owner of the tables, not as a superuser.
-- Triggers fire again, although their effects are among these changes. Disable those that write.
-- If an insert fails on its key, later transactions may refer to another row with that key.
-- This script has all changes. Delete those that "divergence apply --yes" has applied.
`

// WriteSQL writes an export as a psql script that keeps the original transactions. The script has
// only printable ASCII, line breaks and tabs.
func WriteSQL(w io.Writer, s Summary, changes io.Reader) error {
	if err := s.checkReadable(); err != nil {
		return err
	}
	if strings.ContainsAny(s.ID+s.Node, "\n\r") {
		return fmt.Errorf("the export %q of %q is damaged: its name has a line break", s.ID, s.Node)
	}
	out := bufio.NewWriter(plainText{w})
	fmt.Fprintf(out, "-- divergence %s: what %s wrote in epoch %d after %s\n", s.ID, s.Node, s.Epoch, s.Fork)
	fmt.Fprint(out, scriptAdvice)
	if len(s.Missing) > 0 {
		fmt.Fprintln(out, "-- WARNING: the export is incomplete. Its rows may refer to rows that it lacks.")
	}
	partial := s.partialTransactions()
	var at Change
	end := func() {
		if at.N > 0 {
			fmt.Fprintln(out, "commit;")
		}
	}
	err := Changes(changes, func(c Change) error {
		if c.XID != at.XID || c.Database != at.Database || at.N == 0 {
			end()
			if c.Database != at.Database {
				if err := writeConnect(out, c.Database); err != nil {
					return err
				}
				fmt.Fprint(out, pinned.FormatsSQL()) // the export has printed its values in these
			}
			fmt.Fprintf(out, "\n-- transaction %d, committed %s\nbegin;\n", c.XID, c.At.UTC().Format("2006-01-02 15:04:05.000000Z"))
			if partial[c.XID] {
				fmt.Fprintln(out, "-- WARNING: this transaction also changed the schema or a large object. Add that here.")
			}
		}
		at = c
		_, err := fmt.Fprintln(out, toASCII(c.SQL(), slices.Contains(s.SQLASCII, c.Database)))
		return err
	})
	if err != nil {
		return err
	}
	end()
	for _, seq := range s.Sequences {
		if seq.Schema == JobsSchema {
			continue // the owner cannot set it, and enqueue gives the jobs new IDs
		}
		if err := writeConnect(out, seq.Database); err != nil {
			return err
		}
		fmt.Fprintln(out, toASCII(seq.SQL(), slices.Contains(s.SQLASCII, seq.Database)))
	}
	return out.Flush()
}

// plainText rejects bytes that psql can misread. After a NUL, which PostgreSQL never stores, psql
// would drop the rest of the line, including a value's closing quote.
type plainText struct{ w io.Writer }

func (t plainText) Write(p []byte) (int, error) {
	if slices.Contains(p, 0) || !isPlain(string(p)) {
		return 0, errors.New("the export is damaged: it has a NUL byte, or a name that is not printable ASCII")
	}
	return t.w.Write(p)
}

// Row describes the changed row for people: by its key, or else by its values.
func (c Change) Row() string {
	for _, cols := range [][]Column{c.Key, c.Old, c.New} {
		if len(cols) > 0 {
			return "(" + assignments(cols) + ")"
		}
	}
	return "(row unknown)"
}
