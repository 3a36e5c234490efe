package backups

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestWithoutAbandoned(t *testing.T) {
	branch := Branch{Timeline: 5, History: wal.History{{Timeline: 1, LSN: 100}}}
	for name, c := range map[string]struct {
		at   wal.Position
		kept bool
	}{
		"unknown position":        {wal.Position{}, true},
		"up to the fork":          {wal.Position{Timeline: 1, LSN: 100}, true},
		"after the fork":          {wal.Position{Timeline: 1, LSN: 101}, false},
		"on a timeline that lost": {wal.Position{Timeline: 2, LSN: 101}, false},
		"on the branch":           {wal.Position{Timeline: 5, LSN: 200}, true},
		"not archived yet":        {wal.Position{Timeline: 6, LSN: 300}, true},
	} {
		if kept := len(WithoutAbandoned([]FileBackup{{Position: c.at}}, branch)) == 1; kept != c.kept {
			t.Errorf("%s: kept is %t", name, kept)
		}
	}
}
