package divergence

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// harmlessScript matches what psql reads as SQL, comments and \connect with quoted arguments. A
// plain string must hold no backslash, whose meaning depends on standard_conforming_strings. psql
// drops the rest of a line after a NUL.
var harmlessScript = regexp.MustCompile(`^(?:` + strings.Join([]string{
	`\n\\connect (?:-reuse-previous=on )?(?:"[^"\n\r\x00]*")+\n`,
	`--[^\n\r\x00]*\n`,
	`"[^"\x00]*"`,
	` E'(?:[^'\\\x00]|''|\\[\\uUx])*'`,
	`'[^'\\\x00]*'`,
	`-?[0-9]`,
	`[a-z_U&.,;=>() \n]`,
}, "|") + `)*$`)

// An export comes from another host, and an operator feeds its SQL to psql. Nothing in it may
// become a psql command.
func FuzzExport(f *testing.F) {
	const summary = `{"id": "d1", "node": "n1", "sequences": [{"database": "app", "schema": "s", "name": "it's", "last_value": -1}]}`
	const row = `[{"name": "a\"\n", "type": "text", "value": "'\\"}, {"name": "b", "value": null}]`
	for _, op := range []string{Insert, Update, Delete, Truncate} {
		f.Add([]byte(summary), fmt.Appendf(nil, `{"n": 1, "database": "a=b", "table": "t\n", "op": %q, "old": %s, "new": %[2]s}`, op, row))
	}
	f.Add([]byte(`{}`), []byte(`{"op": "insert", "database": "ā", "table": "ā'", "new": [{"name": "\"ā", "value": "ā\\'😀"}]}`))
	f.Add([]byte(`{"id": "\n\\! id"}`), []byte(``))
	f.Add([]byte(`{"sequences": [{"name": "\\'\n\\! id\n"}]}`), []byte(``))
	f.Add([]byte(`{}`), []byte(`{"op": "\n\\! id\n"}`))
	f.Add([]byte(`{}`), []byte(`{"op": "insert", "new": [{"value": "\u0000"}, {"value": "\n"}, {"value": "\n\\! id\n"}]}`))
	f.Fuzz(func(t *testing.T, summary, changes []byte) {
		var s Summary
		var out strings.Builder
		if json.Unmarshal(summary, &s) != nil || WriteSQL(&out, s, bytes.NewReader(changes)) != nil {
			return
		}
		if !harmlessScript.MatchString(out.String()) || !isPlain(out.String()) {
			t.Errorf("psql may find a command in %q", &out)
		}
	})
}

// Names and values survive decoding unchanged.
func FuzzDecodedRow(f *testing.F) {
	f.Add(`a: b, "c"`, `C"[d`, `it's ] x[text]:\ `)
	f.Add("t", "new-tuple:", "unchanged-toast-datum")
	f.Fuzz(func(t *testing.T, table, name, value string) {
		column := fmt.Sprintf("%s[%s[]]:'%s'", quote(name), quote(table), strings.ReplaceAll(value, "'", "''"))
		got, ok, err := ParseRow(fmt.Sprintf("table public.%s: UPDATE: old-key: %s new-tuple: %[2]s", quote(table), column))
		columns := []Column{col(name, quote(table)+"[]", value)}
		want := Row{Op: Update, Tables: [][2]string{{"public", table}}, Old: columns, New: columns}
		if !ok || err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v", got, err)
		}
		_, _, _ = ParseRow("table " + value) // must end, and not panic
	})
}

var insertRecord = record("Heap", "7", "0/01000040", "INSERT off 2 flags 0x08, blkref #0: rel 1663/5/16384 blk 0")

// A scan yields only commits that have a line in the listing, and none from before the fork.
func FuzzWALListing(f *testing.F) {
	f.Add(insertRecord + "\n" + record("Transaction", "7", "0/01000060", commit+"; subxacts: 8 9"))
	f.Add(insertRecord + "\n" + record("Transaction", "0", "0/00000060", "COMMIT_PREPARED 7: 2026-11-21 08:25:21.820623 UTC"))
	f.Add(record("Heap2", "7", "0/01000040", "NEW_CID rel 1663/5/1259; tid 0/13") + "\n" + record("Transaction", "7", "0/01000041", "ABORT"))
	f.Fuzz(func(t *testing.T, listing string) {
		s := Scan{After: 0x1000000, zone: "UTC"}
		for line := range strings.SplitSeq(listing, "\n") {
			before := len(s.Commits)
			if s.Line(line) != nil {
				return
			}
			for _, c := range s.Commits[before:] {
				if c.LSN < s.After || !strings.Contains(line, "COMMIT") || c.XIDs()[0] != c.XID || s.open[c.XID] != nil {
					t.Errorf("%q yields %+v", line, c)
				}
			}
		}
	})
}

// Every user of the database can call pg_logical_emit_message, and pg_waldump prints the prefix as
// it is. No prefix may hide the transaction of somebody else, or stop the export.
func FuzzWALMessage(f *testing.F) {
	f.Add("app", []byte("payload"), uint8(0))
	f.Add("\nrmgr: broken", []byte{}, uint8(11))
	f.Add(`x"; payload (0 bytes): `+"\n"+record("Transaction", "7", "0/01000050", "ABORT")+"\n", []byte{}, uint8(0))
	long, abort := strings.Repeat("x", 3*messageHead), "\n"+record("Transaction", "7", "0/01000050", "ABORT")
	for _, headers := range []uint8{0, 11} {
		f.Add(long+abort+long+abort+" ", []byte{}, headers)
		f.Add(long, []byte{}, headers)
		f.Add("app", []byte(long), headers)
	}
	f.Fuzz(func(t *testing.T, prefix string, payload []byte, optionalHeaders uint8) {
		size := 51 + int(optionalHeaders%12) + len(prefix) + len(payload)
		message := fmt.Sprintf("rmgr: LogicalMessage len (rec/tot): %6d/%6[1]d, tx: 8, lsn: 0/01000048, prev 0/01000040, "+
			`desc: MESSAGE transactional, prefix "%s"; payload (%d bytes): % X`, size, prefix, len(payload), payload)
		listing := insertRecord + "\n" + message + "\n" + record("Transaction", "7", "0/01000060", commit)
		s := scanOf(t, 0x1000000, strings.Split(listing, "\n")...)
		if len(s.Commits) != 1 || !s.Commits[0].ChangesRows() {
			t.Errorf("the commits are %+v", s.Commits)
		}
		for _, size := range []int{1, 7, messageHead, len(listing) + 1} {
			fed := &Scan{After: s.After, zone: s.zone}
			for part := range slices.Chunk([]byte(listing+"\n"), size) {
				if err := fed.Feed(part); err != nil {
					t.Fatal(err)
				}
			}
			if !reflect.DeepEqual(fed.Commits, s.Commits) {
				t.Errorf("in parts of %d bytes, the commits are %+v", size, fed.Commits)
			}
		}
	})
}

// No name of a prepared transaction may hide a commit, invent one, or stop the export.
func FuzzWALPreparedName(f *testing.F) {
	const end = ": 2026-11-21 08:19:13.233488 UTC\n"
	f.Add("order-1")
	f.Add(strings.Repeat("\n", gidSize-1))
	f.Add("\nrmgr: broken")
	f.Add("\nrmgr: LogicalMessage len (rec/tot): 1/999999999999, tx: 0, lsn: 0/1, desc: ")
	f.Add(end + record("Transaction", "7", "0/01000050", "ABORT") + "\n")
	f.Add(end + record("Transaction", "7", "0/01000050", commit) + "\n")
	f.Fuzz(func(t *testing.T, name string) {
		name = name[:min(len(name), gidSize-1)]
		for _, size := range []int{1, 7, 4 * messageHead} {
			s := NewScan(0x1000000)
			when := "2026-11-21 08:19:13.233488 " + s.zone
			listing := insertRecord + "\n" +
				record("Transaction", "8", "0/01000048", "PREPARE gid "+name+": "+when+"; subxacts:"+strings.Repeat(" 9", messageHead)) + "\n" +
				record("Transaction", "7", "0/01000060", "COMMIT "+when) + "\n"
			for part := range slices.Chunk([]byte(listing), size) {
				if err := s.Feed(part); err != nil {
					t.Fatal(err)
				}
			}
			if len(s.Commits) != 1 || s.Commits[0].LSN != 0x1000060 || !s.Commits[0].ChangesRows() {
				t.Errorf("in parts of %d bytes, the commits are %+v", size, s.Commits)
			}
		}
	})
}

// If pg_waldump ignored TZ, the scan must fail instead of skipping all that follows.
func TestScanNeedsItsTimeZone(t *testing.T) {
	for _, desc := range []string{commit, "PREPARE gid x: 2026-11-21 08:19:13.233488 UTC"} {
		listing := record("Transaction", "7", "0/01000030", desc) + strings.Repeat("\n"+insertRecord, 2) + "\n"
		if err := NewScan(0).Feed([]byte(listing)); err == nil {
			t.Errorf("%s was accepted, want an error", desc)
		}
	}
}
