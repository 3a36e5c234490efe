package backups

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestFindDiscarded(t *testing.T) {
	type spans = map[wal.Timeline]Span
	const fork = 3*segment + 100
	from2 := func(tl wal.Timeline) Branch { return Branch{tl, wal.History{{Timeline: 2, LSN: fork}}} }
	span := func(first, last int) Span { return Span{minute(first), minute(last)} }
	saved := func(at int, tl wal.Timeline, lsn wal.LSN) FileBackup {
		return FileBackup{At: minute(at), Position: wal.Position{Timeline: tl, LSN: lsn}}
	}
	// Timeline 2 is archived until minute 30, and the next one from minute 40.
	const forced, healed = "2/2 2/3 2/4 3/3", "2/2 2/3 2/4 48/3 49/4"
	usual := spans{2: span(0, 30), 3: span(40, 50), 48: span(40, 50), 49: span(50, 60), 1000: span(40, 50)}
	copied := spans{2: span(90, 90), 3: span(90, 90)}
	twice := spans{2: span(0, 30), 3: span(40, 50), 4: span(60, 70)}
	// A minority skips to its timeline, which leaves an empty placeholder in the history.
	minority := Branch{48, wal.History{{Timeline: 2, LSN: fork}, {Timeline: 47, LSN: fork}}}
	afterHeal := Branch{49, append(minority.History, wal.Fork{Timeline: 48, LSN: 4 * segment})}
	end := "--at " + minute(30).Add(time.Second).Format(time.RFC3339)

	for name, c := range map[string]struct {
		branch   Branch
		archive  string
		spans    spans
		files    []FileBackup
		at       int
		followed wal.Timeline
		warning  string
	}{
		"nothing is discarded":      {from2(3), "2/2 3/3", usual, nil, 20, 0, ""},
		"before the loss":           {from2(3), forced, usual, nil, 20, 2, "follows timeline 2"},
		"the last segment":          {from2(3), forced, usual, nil, 30, 2, "follows timeline 2"},
		"before the fork":           {from2(3), forced, usual, []FileBackup{saved(20, 2, fork)}, 20, 2, ""},
		"between the two":           {from2(3), forced, usual, nil, 35, 0, end},
		"a standby was behind":      {from2(3), forced, usual, []FileBackup{saved(36, 2, fork)}, 35, 0, end},
		"files after the last WAL":  {from2(3), forced, usual, []FileBackup{saved(35, 2, 5*segment)}, 35, 2, "follows timeline 2"},
		"after the promotion":       {from2(3), forced, usual, nil, 40, 0, ""},
		"files before the next WAL": {from2(3), forced, usual, []FileBackup{saved(35, 3, fork)}, 35, 0, ""},
		"a late segment":            {from2(3), forced, spans{2: span(0, 42), 3: span(40, 50)}, nil, 41, 0, ""},
		"a copy, consistent point":  {from2(3), forced, copied, []FileBackup{saved(20, 2, fork+1)}, 20, 2, "follows timeline 2"},
		"a copy, unknown":           {from2(3), forced, copied, nil, 45, 0, "an earlier time"},
		"a copy, earlier files":     {from2(3), forced, copied, []FileBackup{saved(20, 2, fork+1)}, 45, 0, "--at " + minute(20).Format(time.RFC3339)},
		"a copy, later files":       {from2(3), forced, copied, []FileBackup{saved(44, 3, fork)}, 45, 0, ""},
		"twice, the first":          {from2(4), forced + " 4/3", twice, nil, 20, 2, "follows timeline 2"},
		"twice, the second":         {from2(4), forced + " 4/3", twice, nil, 45, 3, "follows timeline 3"},
		"the minority has won":      {minority, healed, usual, nil, 20, 0, "minority's database"},
		"and has failed over":       {afterHeal, healed, usual, nil, 20, 0, "minority's database"},
		"before the partition":      {afterHeal, healed, usual, []FileBackup{saved(20, 2, fork)}, 20, 0, ""},
		"after the heal":            {afterHeal, healed, usual, nil, 40, 0, ""},
		"undone by a restore":       {from2(1000), "2/2 2/3 2/4 1000/3", usual, nil, 20, 0, ""},
	} {
		d := FindDiscarded(c.branch, minute(c.at), archiveOf(c.archive), c.spans, c.files)
		warning := d.Warning(minute(c.at))
		if d.Followed != (c.followed != 0) || d.Followed && d.Timeline != c.followed ||
			!strings.Contains(warning, c.warning) || (warning == "") != (c.warning == "") {
			t.Errorf("%s: got %+v and %q, want to follow %d, and %q", name, d, warning, c.followed, c.warning)
		}
	}
}

// The heal has merged the files of both sides, so the versions do not show the minority's alone.
func TestARestoreIntoAPartitionWarnsOfTheFiles(t *testing.T) {
	got := Discarded{Timeline: 4, ByHeal: true}.Warning(time.Now())
	if !strings.Contains(got, "files may not match") || !strings.Contains(got, "not listed as in doubt") {
		t.Errorf("got %q", got)
	}
}
