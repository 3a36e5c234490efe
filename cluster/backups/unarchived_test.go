package backups

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestMarkUnarchived(t *testing.T) {
	at := time.Unix(1000, 0)
	bases := []BaseBackup{{Ended: at}}
	archive := []Segment{{2, 0, 16}, {3, 16, 16}, {1000, 64, 16}}
	for name, c := range map[string]struct {
		backup FileBackup
		want   bool
	}{
		"inside":                     {FileBackup{At: at, Position: wal.Position{Timeline: 3, LSN: 20}}, false},
		"idle at the end":            {FileBackup{At: at, Position: wal.Position{Timeline: 3, LSN: 32}}, false},
		"in the segment of a fork":   {FileBackup{At: at, Position: wal.Position{Timeline: 2, LSN: 18}}, false},
		"after a restore":            {FileBackup{At: at, Position: wal.Position{Timeline: 1000, LSN: 70}}, false},
		"without a position":         {FileBackup{At: at}, false},
		"of a former database":       {FileBackup{At: at.Add(-time.Second), Position: wal.Position{Timeline: 9, LSN: 99}}, false},
		"after the end":              {FileBackup{At: at, Position: wal.Position{Timeline: 3, LSN: 33}}, true},
		"on a timeline that is lost": {FileBackup{At: at, Position: wal.Position{Timeline: 4, LSN: 20}}, true},
	} {
		// The next backup has no position.
		if got := MarkUnarchived([]FileBackup{c.backup, {At: at}}, bases, archive); got[0].Unarchived != c.want || got[1].Unarchived != c.want {
			t.Errorf("%s: got %t and %t, want %t", name, got[0].Unarchived, got[1].Unarchived, c.want)
		}
	}
}

// The first backup lies in segment 2, and the second one in the segments 4 and 5.
func TestBaseForSkipsBackupsWithoutWAL(t *testing.T) {
	all := []BaseBackup{
		{ID: "first", Start: 2*segment + 40, Stop: wal.Position{Timeline: 1, LSN: 2*segment + 99}},
		{ID: "second", Start: 4*segment + 40, Stop: wal.Position{Timeline: 1, LSN: 5*segment + 99}},
	}
	first, forked := Branch{Timeline: 1}, Branch{2, wal.History{{Timeline: 1, LSN: 5*segment + 200}}}
	for _, c := range []struct {
		branch        Branch
		archive, want string
	}{
		{first, "1/2 1/3 1/4 1/5", "second"}, {first, "1/2 1/4 1/5 1/7", "second"},
		{first, "1/2 1/3", "first"}, {first, "1/2 1/3 1/4", "first"},
		{first, "1/2 1/3 1/5 1/6", "first"}, {first, "1/2 1/3 1/4 1/6", "first"},
		{forked, "1/2 1/4 2/5", "second"}, {forked, "1/2 1/4 1/5 2/6", "second"}, {forked, "1/2 1/4 2/6", "first"},
		{first, "1/1", ""}, {Branch{}, "", ""},
	} {
		got, err := BaseFor(MarkLackingWAL(all, c.branch, archiveOf(c.archive)), c.branch, noon)
		isRefused := errors.Is(err, ErrNoBackup) && strings.Contains(fmt.Sprint(err), "lacks the WAL")
		if got.ID != c.want || isRefused != (c.want == "") {
			t.Errorf("with %q: got %q (%v), want %q", c.archive, got.ID, err, c.want)
		}
	}
}

func TestCheckNewestHasWAL(t *testing.T) {
	good, bad := BaseBackup{Ended: minute(-5)}, BaseBackup{Ended: minute(-5), LacksWAL: true}
	for name, c := range map[string]struct {
		all   []BaseBackup
		run   Run
		fails bool
	}{
		"a good one follows": {[]BaseBackup{bad, good}, Run{}, false},
		"its run waits":      {[]BaseBackup{good, bad}, Run{Began: minute(-9), Seen: noon}, false},
		"its run has ended":  {[]BaseBackup{good, bad}, Run{Began: minute(-9)}, true},
		"a later run":        {[]BaseBackup{good, bad}, Run{Began: minute(-1), Seen: noon}, true},
	} {
		if err := CheckNewestHasWAL(c.all, c.run, noon); (err != nil) != c.fails {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestSegmentSize(t *testing.T) {
	for size := wal.LSN(1 << 20); size <= 1<<30; size *= 2 {
		for lsn, want := range map[wal.LSN]wal.LSN{size: size, 2*size - 1: size, 5<<32 + 3*size + 40: size, 1<<32 - 1: size, 1<<32 + 40: 0} {
			if got := SegmentSize(Branch{Timeline: 1}.SegmentAt(lsn, size).Name(), lsn); got != want {
				t.Errorf("%s in segments of %d bytes: got %d, want %d", lsn, size, got, want)
			}
		}
	}
}
