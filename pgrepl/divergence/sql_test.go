package divergence

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
)

// Any user of the database can name a table, and an operator feeds the export to psql.
func TestNamesCannotRunPsqlCommands(t *testing.T) {
	const name = "x\n\\! id\r\\! id"
	for _, c := range []struct {
		change Change
		want   string // empty: an error
	}{
		{Change{Database: "app", Schema: "s", Table: name, Op: Truncate}, `-- truncate only "s".U&"x\000a\\! id\000d\\! id";`},
		{Change{Database: "app", Schema: name, Table: "t", Op: Delete}, `unknown row of U&"x\000a\\! id\000d\\! id"."t"`},
		{Change{Database: "host='evil'", Op: Truncate}, `\connect -reuse-previous=on "postgresql:///host%3D%27evil%27"`},
		{Change{Database: "ā", Op: Truncate}, "///%C4%81\"\n"},
		{Change{Database: "app", Schema: "ā\\", Table: "ā\n", Op: Truncate}, `U&"\0101\\".U&"\0101\000a";`},
		{Change{Database: name, Op: Truncate}, ""},
	} {
		c.change.N = 1
		line, _ := json.Marshal(c.change)
		var out strings.Builder
		err := WriteSQL(&out, Summary{}, bytes.NewReader(append(line, '\n')))
		if (err != nil) != (c.want == "") || !strings.Contains(out.String(), c.want) || strings.Contains(out.String(), "\n\\!") {
			t.Errorf("want %s, got %q, %v", c.want, out.String(), err)
		}
	}
}

func TestScriptWarnsOfWhatItLacks(t *testing.T) {
	s := Summary{Missing: []string{"large objects were changed"}, Schema: []Schema{{XID: 8, Catalogs: []string{"pg_largeobject"}}}}
	const changes = `{"n": 1, "xid": 7, "database": "app", "op": "insert"} {"n": 2, "xid": 8, "database": "app", "op": "insert"}`
	var out strings.Builder
	err := WriteSQL(&out, s, strings.NewReader(changes))
	before, after, _ := strings.Cut(out.String(), "-- transaction 8")
	if err != nil || strings.Count(before, "WARNING") != 1 || !strings.Contains(before, "incomplete") || !strings.Contains(after, "WARNING") {
		t.Errorf("got %v and the script:\n%s", err, &out)
	}
}

// The script goes to root's terminal. Line breaks and tabs in values stay readable.
func TestScriptHasNoControlCharacters(t *testing.T) {
	const text = "\x1b[2K\r\x7f"
	line, _ := json.Marshal(Change{N: 1, Database: "d\x1b", Schema: "s\x7f", Table: text, Op: Insert,
		New: []Column{col("c", "text", text+"\n\t")}})
	var out strings.Builder
	err := WriteSQL(&out, Summary{}, bytes.NewReader(line))
	for _, want := range []string{`///d%1B"`, `U&"s\007f".U&"\001b[2K\000d\007f"`, `E'\u001b[2K\u000d\u007f` + "\n\t'"} {
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("want %s, got %q, %v", want, &out, err)
		}
	}
	out.Reset()
	if err := WriteSQL(&out, Summary{Node: "\x1b[8m"}, bytes.NewReader(line)); err == nil || out.Len() > 0 {
		t.Errorf("a forged summary yields %q, %v", &out, err)
	}
}
