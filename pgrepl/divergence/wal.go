package divergence

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Bookkeeping is the prefix of the logical message that marks understudy's own transactions. They
// do not count as changes of data. Any role can forge the mark, because the WAL names no role.
const Bookkeeping = "understudy"

// MarkSQL is an SQL expression that marks the whole current transaction as Bookkeeping.
const MarkSQL = "pg_logical_emit_message(true, '" + Bookkeeping + "', '')"

// File identifies a relation in the WAL, by database OID and file node.
type File struct{ Database, Node uint32 }

// Commit is a committed transaction.
type Commit struct {
	XID uint32
	LSN wal.LSN // where its commit record begins
	At  time.Time

	data      []uint32 // databases whose tables it changed
	catalogs  []File   // system tables that it wrote to
	xids      []uint32 // its own and its subtransactions'
	truncates bool
	own       bool

	usesSequence bool
	dropsFiles   bool // the files of temporary tables do not count
	catalogRows  int  // row versions that it added to system tables and did not delete again
}

// ChangesData reports whether the transaction changed rows, sequences or the schema. Statistics and
// understudy's own changes do not count.
func (c Commit) ChangesData() bool {
	return !c.own && (len(c.data) > 0 || c.usesSequence || c.ChangesSchema())
}

// CountsInHeal reports whether the transaction changed data, and did more than drop temporary
// tables. PostgreSQL drops those by itself: when a session ends, and by autovacuum after a
// promotion. The WAL cannot tell them from other tables that have no file, so an export must use
// ChangesData.
func (c Commit) CountsInHeal() bool { return c.ChangesData() && !c.onlyDropsTemporary() }

// onlyDropsTemporary reports whether the transaction's only effect is that tables without a
// permanent file are gone. Such a drop also updates rows of system tables, but then deletes them.
func (c Commit) onlyDropsTemporary() bool {
	return len(c.data) == 0 && !c.usesSequence && !c.dropsFiles && c.catalogRows == 0 &&
		slices.ContainsFunc(c.catalogs, func(f File) bool { return f.Node == pgClass }) &&
		!slices.ContainsFunc(c.catalogs, func(f File) bool { return !slices.Contains(tableFiles, f.Node) })
}

// ChangesRows reports whether the transaction changed rows.
func (c Commit) ChangesRows() bool { return !c.own && len(c.data) > 0 }

// Databases returns the databases in which the transaction changed rows.
func (c Commit) Databases() []uint32 { return c.data }

// ChangesSchema reports whether the transaction wrote to system tables.
func (c Commit) ChangesSchema() bool { return !c.own && len(c.catalogs) > 0 }

// Catalogs returns the system tables that the transaction wrote to.
func (c Commit) Catalogs() []File { return c.catalogs }

// XIDs returns the IDs of the transaction and its subtransactions.
func (c Commit) XIDs() []uint32 { return c.xids }

// firstUser is the lowest file node of a user's relation (FirstNormalObjectId).
const firstUser = 16384

// pgClass changes without a schema change when a table is truncated.
const pgClass = 1259

// statistics are the files that ANALYZE writes: pg_statistic and pg_statistic_ext_data, each with
// its TOAST table.
var statistics = []uint32{2619, 2840, 3429, 3430}

// tableFiles are the system tables that describe a table: pg_shdepend, pg_type, pg_attribute,
// pg_class, pg_sequence, pg_attrdef, pg_constraint, pg_depend, pg_description, pg_index,
// pg_inherits and pg_trigger.
var tableFiles = []uint32{1214, 1247, 1249, pgClass, 2224, 2604, 2606, 2608, 2609, 2610, 2611, 2620}

// noCommand is InvalidCommandId, as pg_waldump prints it.
const noCommand = "4294967295"

// Scan collects transactions from the output of pg_waldump. It needs the records of the resource
// managers Heap, Heap2, Transaction, Sequence, LogicalMessage and Standby.
//
// These records have two texts that a user chooses: the prefix of a logical message, and the name
// of a prepared transaction. pg_waldump prints their line breaks, so both can imitate records.
type Scan struct {
	After   wal.LSN // earlier commits are skipped
	Commits []Commit
	LowXID  uint32    // oldest transaction that first wrote after After, or 0
	Before  time.Time // time of the last commit before After, if one was seen

	// Sequences were used after After. A rollback does not undo that, so all transactions count.
	Sequences []File
	// OldestXID is the oldest of LowXID and all transactions that committed after After, or 0. So
	// every commit of an older transaction lies before After.
	OldestXID uint32
	// NextXID is the first transaction that is known to have begun inside the scanned WAL, or 0.
	NextXID uint32
	// MayMissLast is set if a transaction committed after Last that may have changed data before
	// the scanned WAL.
	MayMissLast bool
	// Unclear has the commits after After that changed no rows in the scanned WAL, but may have
	// done so before it.
	Unclear []wal.LSN
	// Prepared are the transactions that were prepared after After. They may have ended since.
	Prepared []uint32

	at   wal.LSN // of the current line
	open map[uint32]*Commit
	zone string // the name of the time zone in the output: see TZ
	// nameLeft is positive while the lines continue the name of a prepared transaction. It limits
	// the bytes that may follow.
	nameLeft int
	// unread is positive while the lines continue a logical message: see unreadOfMessage.
	unread  int
	partial []byte // the line that Feed has begun
}

// NewScan returns a scan for one run of pg_waldump, which must have TZ in its environment.
func NewScan(after wal.LSN) *Scan { return &Scan{After: after, zone: rand.Text()} }

// TZ returns the environment variable that makes pg_waldump print times in UTC, but with a random
// name for that zone. A time follows the name of each prepared transaction. No user can know the
// zone's name, so it shows where the user's text has ended.
func (s *Scan) TZ() string { return "TZ=<" + s.zone + ">0" }

// gidSize exceeds the length of a prepared transaction's name (GIDSIZE).
const gidSize = 200

// messageHead is how much of a logical message's line Feed collects before it skips the rest.
const messageHead = 4096

// Feed processes the next part of the output, which may end inside a line. Any user can emit a
// logical message of 1 GB, so Feed keeps only the beginning of one. It keeps other lines whole.
func (s *Scan) Feed(text []byte) error {
	for len(text) > 0 {
		if s.unread > 1 { // leave 1, so that Line skips the rest of the message's last line
			n := min(len(text), s.unread-1)
			text, s.unread = text[n:], s.unread-n
		}
		part, rest, ended := bytes.Cut(text, []byte("\n"))
		text, s.partial = rest, append(s.partial, part...)
		inMessage := s.unread > 0 || bytes.HasPrefix(s.partial, []byte("rmgr: LogicalMessage "))
		if !ended && (!inMessage || len(s.partial) < messageHead) {
			break
		}
		err := s.Line(string(s.partial))
		s.partial = s.partial[:0]
		if !ended { // the rest counts as a further line, but no line feed precedes it
			s.unread = max(s.unread, 0) + len("\n")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Line processes the next line. It skips lines that are not records.
func (s *Scan) Line(line string) error {
	if s.unread > 0 {
		s.unread -= len("\n") + len(line)
		return nil
	}
	if s.nameLeft > 0 {
		return s.skipName(line)
	}
	rest, ok := strings.CutPrefix(line, "rmgr: ")
	if !ok {
		return nil
	}
	manager, _, _ := strings.Cut(rest, " ")
	xid, err := number(between(rest, "tx:", ","))
	if err != nil {
		return fmt.Errorf("read WAL: %w in %.100q", err, line)
	}
	lsn, err := wal.ParseLSN(between(rest, "lsn:", ","))
	if err != nil {
		return fmt.Errorf("read WAL: %w", err)
	}
	s.at = lsn
	_, desc, _ := strings.Cut(rest, "desc: ")
	if manager == "LogicalMessage" {
		s.unread = unreadOfMessage(rest)
	}
	if manager == "Standby" && s.NextXID == 0 {
		s.NextXID, _ = number(between(desc, "RUNNING_XACTS nextXid ", " ")) // 0 for other records
	}
	if manager == "Sequence" {
		s.sequence(xid, desc)
	}
	if xid == 0 && manager != "Transaction" {
		return nil
	}
	switch manager {
	case "Heap", "Heap2":
		return s.heap(xid, desc)
	case "LogicalMessage":
		if strings.HasPrefix(desc, `MESSAGE transactional, prefix "`+Bookkeeping+`"`) {
			s.tx(xid).own = true
		}
	case "Transaction":
		return s.transaction(xid, lsn, desc)
	}
	return nil
}

// skipName skips a line that continues the name of a prepared transaction.
func (s *Scan) skipName(line string) error {
	if strings.Contains(line, s.zone) {
		s.nameLeft = 0
	} else if s.nameLeft -= len("\n") + len(line); s.nameLeft <= 0 {
		return errors.New("read WAL: no time follows the name of a prepared transaction")
	}
	return nil
}

// unreadOfMessage returns a lower bound for the bytes of a logical message on further lines. Any
// user can choose a message's prefix, and pg_waldump prints its line breaks, so those lines can
// look like records. Only the record's size shows where the message ends.
//
// Besides prefix and payload, the record has 43 to 62 bytes and the text has at least 22. So the
// result stays positive inside the prefix, and is not positive at the end of the text.
func unreadOfMessage(line string) int {
	const slack = 62 - 22
	_, total, _ := strings.Cut(between(line, "(rec/tot):", ","), "/")
	size, _ := strconv.Atoi(strings.TrimSpace(total))
	_, text, _ := strings.Cut(line, `prefix "`)
	return size - slack - len(text)
}

func (s *Scan) tx(xid uint32) *Commit {
	if s.open == nil {
		s.open = map[uint32]*Commit{}
	}
	c := s.open[xid]
	if c == nil {
		c = &Commit{XID: xid}
		s.open[xid] = c
		if s.at >= s.After {
			s.LowXID, s.OldestXID = older(s.LowXID, xid), older(s.OldestXID, xid)
		}
	}
	return c
}

// older returns the older of two transactions, or xid if known is 0.
func older(known, xid uint32) uint32 {
	if known == 0 || int32(xid-known) < 0 {
		return xid
	}
	return known
}

// sequence processes the record of a sequence. It has no XID in a subtransaction that has not
// written yet.
func (s *Scan) sequence(xid uint32, desc string) {
	f, ok := fileOf(desc)
	if ok && s.at >= s.After {
		s.Sequences = add(s.Sequences, f)
	}
	if ok && xid != 0 {
		s.tx(xid).usesSequence = true
	}
}

func (s *Scan) heap(xid uint32, desc string) error {
	word, _, _ := strings.Cut(desc, " ")
	op, _, _ := strings.Cut(word, "+")
	f, ok := fileOf(desc)
	switch op {
	case "NEW_CID":
		if ok && !slices.Contains(statistics, f.Node) {
			c := s.tx(xid)
			c.catalogs = add(c.catalogs, f)
			if between(desc, "cmax:", ",") == noCommand { // a new row version
				c.catalogRows++
			} else if between(desc, "cmin:", ",") != noCommand { // it deletes one of its own
				c.catalogRows--
			}
		}
	case "INSERT", "UPDATE", "HOT_UPDATE", "DELETE", "MULTI_INSERT":
		if ok && f.Node >= firstUser {
			c := s.tx(xid)
			c.data = add(c.data, f.Database)
		}
	case "TRUNCATE":
		s.tx(xid).truncates = true
	}
	return nil
}

func (s *Scan) transaction(xid uint32, lsn wal.LSN, desc string) error {
	op, rest, _ := strings.Cut(desc, " ")
	if op == "COMMIT_PREPARED" || op == "ABORT_PREPARED" {
		var text string
		var err error
		text, rest, _ = strings.Cut(rest, ": ") // the record itself has no XID
		if xid, err = number(text); err != nil {
			return fmt.Errorf("read WAL: %w in %.100q", err, desc)
		}
	}
	switch op {
	case "PREPARE":
		if lsn >= s.After {
			s.Prepared = append(s.Prepared, xid)
		}
		if !strings.Contains(rest, s.zone) {
			s.nameLeft = gidSize
		}
	case "COMMIT", "COMMIT_PREPARED":
		return s.commit(xid, lsn, rest)
	case "ABORT", "ABORT_PREPARED":
		for _, x := range append(subxacts(rest), xid) {
			delete(s.open, x)
		}
	}
	return nil
}

// commit parses "TIME; subxacts: 1 2; ...".
func (s *Scan) commit(xid uint32, lsn wal.LSN, rest string) error {
	when, _, _ := strings.Cut(rest, ";")
	at, err := time.Parse("2006-01-02 15:04:05.999999", strings.TrimSuffix(when, " "+s.zone))
	if err != nil {
		return fmt.Errorf("read WAL: time of commit %d: %w", xid, err)
	}
	c := Commit{XID: xid, LSN: lsn, At: at, dropsFiles: strings.Contains(rest, "; rels:")}
	wrote := false
	for _, x := range append([]uint32{xid}, subxacts(rest)...) {
		c.xids = append(c.xids, x)
		part := s.open[x]
		if part == nil {
			continue
		}
		wrote = true
		delete(s.open, x)
		for _, db := range part.data {
			c.data = add(c.data, db)
		}
		for _, f := range part.catalogs {
			c.catalogs = add(c.catalogs, f)
		}
		c.catalogRows += part.catalogRows
		c.usesSequence = c.usesSequence || part.usesSequence
		c.own, c.truncates = c.own || part.own, c.truncates || part.truncates
	}
	if c.truncates {
		c.forgetTruncate()
	}
	if lsn < s.After {
		s.Before = at
		return nil
	}
	s.OldestXID = older(s.OldestXID, xid)
	if wrote {
		s.Commits = append(s.Commits, c)
	}
	beganInside := s.NextXID != 0 && int32(xid-s.NextXID) >= 0
	if !beganInside && !c.own && !c.ChangesRows() {
		s.Unclear = append(s.Unclear, lsn)
	}
	s.MayMissLast = !c.CountsInHeal() && (s.MayMissLast || !beganInside)
	return nil
}

// forgetTruncate counts a truncate as a change of rows instead of the schema, provided that the
// transaction wrote to no system table but pg_class.
func (c *Commit) forgetTruncate() {
	if slices.ContainsFunc(c.catalogs, func(f File) bool { return f.Node != pgClass }) {
		return
	}
	for _, f := range c.catalogs {
		c.data = add(c.data, f.Database)
	}
	c.catalogs = nil
}

// Last returns the last transaction that counts in a heal.
func (s *Scan) Last() (Commit, bool) {
	for _, c := range slices.Backward(s.Commits) {
		if c.CountsInHeal() {
			return c, true
		}
	}
	return Commit{}, false
}
