package filesync

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
)

func TestAuthorOf(t *testing.T) {
	end := time.Unix(1000, 0)
	before, after := end.Add(-time.Second), end.Add(time.Second)
	content := func(data string) replica.Content { return replica.Content{Data: data, Size: int64(len(data))} }
	old := &replica.Entry{State: replica.Present, Content: content("old")}
	file := func(data string, mtime, ctime time.Time) finding {
		f := finding{old: old, stamp: 1, content: content(data)}
		f.info.ModTime, f.info.Changed = mtime, ctime
		return f
	}
	edited, recent := file("edited", before, before), file("o", after, after)
	gone, created := finding{old: old}, edited
	created.old = &replica.Entry{}
	dir := finding{old: old, stamp: 1, content: replica.Content{Kind: replica.Dir}}
	moved, restored := downtime{origin: currentCopy}, downtime{origin: oldCopy}
	stale := downtime{origin: lostIndex, promoted: true}
	overdue := func(f finding) finding { f.overdue = true; return f }
	overSuccessor := func(f finding) finding { f.overSuccessor = true; return f }
	touched := file("old", after, after)

	for name, c := range map[string]struct {
		finding
		phase termPhase
		downtime
		want replica.Author
	}{
		"an edit":             {edited, termServing, downtime{}, replica.Application},
		"a late edit":         {edited, termEnding, downtime{}, replica.Application},
		"an edit on standby":  {edited, termClosed, downtime{crashed: true}, replica.Stranger},
		"a removal":           {gone, termServing, downtime{}, replica.Application},
		"a new pattern":       {finding{old: old, ignored: true}, termServing, downtime{}, replica.Stranger},
		"a crash":             {edited, termServing, downtime{crashed: true}, replica.Either},
		"an unseen promotion": {edited, termServing, downtime{promoted: true}, replica.Either},

		"overdue: edited":       {overdue(edited), termEnding, downtime{}, replica.Either},
		"overdue: touched":      {overdue(touched), termEnding, downtime{}, replica.Stranger},
		"overdue: removed":      {overdue(gone), termEnding, downtime{}, replica.Stranger},
		"overdue: serves again": {overdue(edited), termServing, downtime{}, replica.Application},

		"successor's: edited":       {overSuccessor(edited), termEnding, downtime{}, replica.Latecomer},
		"successor's: crash":        {overSuccessor(edited), termEnding, downtime{crashed: true}, replica.Latecomer},
		"successor's: touched":      {overSuccessor(touched), termEnding, downtime{}, replica.Stranger},
		"successor's: serves again": {overSuccessor(edited), termServing, downtime{}, replica.Application},

		"majority's: edited":  {overSuccessor(edited), termMinority, downtime{}, replica.Latecomer},
		"majority's: removed": {overSuccessor(gone), termMinority, downtime{}, replica.Stranger},
		"minority's: removed": {gone, termMinority, downtime{}, replica.Application},

		"moved: missing":        {gone, termServing, moved, replica.Stranger},
		"moved: same data":      {file("old", after, after), termServing, moved, replica.Stranger},
		"moved: cut short":      {file("o", before, before), termServing, moved, replica.Stranger},
		"moved: shortened live": {recent, termServing, moved, replica.Application},
		"moved: edited":         {edited, termServing, moved, replica.Application},
		"moved: new name":       {created, termServing, moved, replica.Application},
		"moved: now a dir":      {dir, termServing, moved, replica.Application},

		"old copy: missing":      {gone, termServing, restored, replica.Stranger},
		"old copy: differs":      {edited, termServing, restored, replica.Stranger},
		"old copy: new ctime":    {file("x", before, after), termServing, restored, replica.Stranger},
		"old copy: future mtime": {file("x", after, before), termServing, restored, replica.Stranger},
		"old copy: written live": {recent, termServing, restored, replica.Either},
		"old copy: new name":     {created, termServing, restored, replica.Either},

		"no index: stayed active": {created, termServing, downtime{origin: lostIndex}, replica.Application},
		"no index: promoted":      {created, termServing, stale, replica.Stranger},
		"no index: written live":  {recent, termServing, stale, replica.Either},
		"no index: term ended":    {created, termEnding, stale, replica.Either},
	} {
		c.end = end
		if got := authorOf(c.finding, c.phase, c.downtime); got != c.want {
			t.Errorf("%s: author %d, want %d", name, got, c.want)
		}
	}
}
