package cluster

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestCloneReason(t *testing.T) {
	// ends lists where timelines 1, 2 and so on end.
	ends := func(lsns ...wal.LSN) (h wal.History) {
		for i, lsn := range lsns {
			h = append(h, wal.Fork{Timeline: wal.Timeline(i + 1), LSN: lsn})
		}
		return h
	}
	for name, c := range map[string]struct {
		change func(*Rebuild)
		want   string // a part of the reason; empty for a rewind
	}{
		"a former active node":         {func(*Rebuild) {}, ""},
		"an interrupted rewind":        {func(r *Rebuild) { r.Complete = false }, "incomplete"},
		"a database before a restore":  {func(r *Rebuild) { r.Undone = true }, "restore"},
		"a timeline collision":         {func(r *Rebuild) { r.Collides = true }, "same number"},
		"a second attempt":             {func(r *Rebuild) { r.RewindTried = true }, "has not helped"},
		"a standby that lacks WAL":     {func(r *Rebuild) { r.Diverged = false }, "lacks WAL"},
		"a standby past the fork":      {func(r *Rebuild) { r.Created = nil }, "discarded"},
		"a standby up to the fork":     {func(r *Rebuild) { r.Created, r.Replayed = nil, ends(100, 200) }, ""},
		"promoted only after the fork": {func(r *Rebuild) { r.Replayed = ends(250, 300) }, "discarded"},
		"a standby after its own term": {func(r *Rebuild) { r.Replayed = ends(100, 300, 400) }, "discarded"},
		"an empty timeline of another": {func(r *Rebuild) { r.Replayed = ends(100, 300, 300) }, ""},
	} {
		r := Rebuild{Complete: true, Diverged: true, Fork: 200, Replayed: ends(100, 300), Created: []wal.Timeline{2}}
		c.change(&r)
		if got := r.CloneReason(); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
