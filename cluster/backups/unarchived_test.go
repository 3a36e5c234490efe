package backups

import (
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

func TestSegmentSize(t *testing.T) {
	for size := wal.LSN(1 << 20); size <= 1<<30; size *= 2 {
		for lsn, want := range map[wal.LSN]wal.LSN{size: size, 2*size - 1: size, 5<<32 + 3*size + 40: size, 1<<32 - 1: size, 1<<32 + 40: 0} {
			if got := SegmentSize(Branch{Timeline: 1}.SegmentAt(lsn, size).Name(), lsn); got != want {
				t.Errorf("%s in segments of %d bytes: got %d, want %d", lsn, size, got, want)
			}
		}
	}
}
