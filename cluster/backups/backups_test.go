package backups

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

const segment = 16 << 20

var noon = time.Date(2026, 12, 24, 12, 0, 0, 0, time.UTC)

func minute(n int) time.Time { return noon.Add(time.Duration(n) * time.Minute) }

func names(segments []Segment) (all string) {
	for _, s := range segments {
		all += fmt.Sprintf("%d/%d ", s.Timeline, s.Start/segment)
	}
	return strings.TrimSpace(all)
}

func archiveOf(text string) (all []Segment) {
	for word := range strings.FieldsSeq(text) {
		s := Segment{Size: segment}
		fmt.Sscanf(word, "%d/%d", &s.Timeline, &s.Start)
		s.Start *= segment
		all = append(all, s)
	}
	return all
}

func TestSegmentNames(t *testing.T) {
	for name, want := range map[string]Segment{
		"000003E80000000A000000FF": {1000, 0xAFF000000, segment},
		"000000010000000100000003": {1, 0x1C0000000, 1 << 30},
	} {
		if got, err := ParseSegment(name, want.Size); got != want || err != nil || want.Name() != name {
			t.Errorf("%s is %v (%v), and %v is %s", name, got, err, want, want.Name())
		}
	}
	if _, err := ParseSegment("00000002.history", segment); err == nil {
		t.Error("a history file is no segment")
	}
}

func TestBranch(t *testing.T) {
	// Timelines 2 and 3 begin in segment 5, and timeline 4 exactly with segment 8.
	b := Branch{4, wal.History{{Timeline: 1, LSN: 5*segment + 100}, {Timeline: 2, LSN: 5*segment + 200}, {Timeline: 3, LSN: 8 * segment}}}
	var read []Segment
	for n := wal.LSN(4); n < 10; n++ {
		read = append(read, b.SegmentAt(n*segment+7, segment))
	}
	if got, want := names(read), "1/4 3/5 3/6 3/7 4/8 4/9"; got != want {
		t.Errorf("recovery reads %s, want %s", got, want)
	}
	// The former active node has archived a segment that no standby had in full.
	if lsn, ok := b.Shared(wal.Position{Timeline: 1, LSN: 6 * segment}); !ok || b.SegmentAt(lsn, segment) != read[1] {
		t.Errorf("archiving continues at %s", lsn)
	}
	if _, ok := b.Shared(wal.Position{Timeline: 5}); ok {
		t.Error("timeline 5 is no ancestor")
	}
	if got := names(b.Gaps(archiveOf("1/1 1/3 1/4 1/5 1/6 3/7 4/8"), 3*segment+9)); got != "3/5" {
		t.Errorf("the gaps begin with %q, want 3/5", got)
	}
	for archive, want := range map[string]wal.LSN{
		"1/4 3/6": 5 * segment, "1/4 1/5 3/6": 5*segment + 100, "1/4 1/5 2/5 3/6": 5*segment + 200,
		"1/4 1/5 1/6 3/5 3/7": 6 * segment, "1/4 3/5 3/6 3/7 3/8 4/9": 8 * segment, "1/4 1/5 3/5": 0,
	} {
		if _, end, found := b.FirstGap(archiveOf(archive), 4*segment); end != want || found != (want > 0) {
			t.Errorf("with %s the WAL ends at %s, want %s", archive, end, want)
		}
	}
}

func TestTimelinesOfRestores(t *testing.T) {
	for highest, want := range map[wal.Timeline]wal.Timeline{1: 1000, 899: 1000, 950: 2000, 1000: 2000, 1001: 2000} {
		if got := TimelineForRestore(highest); got != want {
			t.Errorf("after %d comes %d, want %d", highest, got, want)
		}
	}
	if got := LastTimelines(archiveOf("2/1 5/2 1000/2 1003/3 2001/1")); !slices.Equal(got, []wal.Timeline{2001, 1003, 5}) {
		t.Errorf("the last timelines are %v", got)
	}
	history := "1\t0/1\tx\n" + RestoredComment(minute(1)) + "\n" + RestoredComment(minute(2)) + "\n\n1000\t0/2\tx\n"
	if forks, err := wal.ParseHistory(history); err != nil || len(forks) != 2 || !RestoredAt(history).Equal(minute(2)) {
		t.Errorf("the history has %v (%v), and is from %s", forks, err, RestoredAt(history))
	}
}

func TestBaseFor(t *testing.T) {
	all := []BaseBackup{
		{ID: "first", Ended: minute(10), Stop: wal.Position{Timeline: 2, LSN: 100}},
		{ID: "undone", Ended: minute(30), Stop: wal.Position{Timeline: 2, LSN: 300}},
	}
	restored := Branch{1000, wal.History{{Timeline: 1, LSN: 10}, {Timeline: 2, LSN: 200}}}
	for _, c := range []struct {
		branch Branch
		at     int
		want   string
	}{{Branch{Timeline: 2}, 9, ""}, {Branch{Timeline: 2}, 10, "first"}, {Branch{Timeline: 2}, 40, "undone"}, {restored, 60, "first"}} {
		if got, err := BaseFor(all, c.branch, minute(c.at)); got.ID != c.want || errors.Is(err, ErrNoBackup) != (c.want == "") {
			t.Errorf("%+v: got %q, %v", c, got.ID, err)
		}
	}
}

func TestExpired(t *testing.T) {
	all := []FileBackup{{ID: "a", At: minute(1)}, {ID: "b", At: minute(2)}, {ID: "c", At: minute(4)}}
	for oldest, want := range map[int]int{0: 0, 1: 0, 3: 1, 9: 2} {
		if got := Expired(all, minute(oldest)); len(got) != want {
			t.Errorf("from minute %d on: %v expire, want %d", oldest, got, want)
		}
	}
}

func TestCheckOutsideRestore(t *testing.T) {
	backup := func(at int) FileBackup { return FileBackup{ID: "id", At: minute(at)} }
	for name, c := range map[string]struct {
		at, restored  time.Time
		before, after FileBackup
		refuses       bool
	}{
		"no restore":                {minute(11), time.Time{}, backup(1), backup(12), false},
		"before the restore":        {minute(9), minute(10), backup(1), backup(12), false},
		"inside":                    {minute(11), minute(10), backup(1), backup(12), true},
		"the next backup":           {minute(12), minute(10), backup(12), backup(12), false},
		"no backup since":           {minute(11), minute(10), backup(1), FileBackup{}, false},
		"backups have failed since": {minute(60), minute(10), backup(1), backup(999), false},
	} {
		if err := CheckOutsideRestore(c.at, c.restored, backup(8), c.before, c.after); (err != nil) != c.refuses {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestEndedBy(t *testing.T) {
	all := []FileBackup{{ID: "a", At: minute(1)}, {ID: "b", At: minute(90)}}
	for i, want := range []time.Time{minute(90), minute(200)} {
		if got := EndedBy(all, all[i], minute(200)); !got.Equal(want) {
			t.Errorf("backup %s has ended by %s, want %s", all[i].ID, got, want)
		}
	}
}

// trio returns a cluster in which a is active, and all nodes report at noon.
func trio() (State, cluster.View) {
	s, v := State{Since: minute(-1)}, cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{}}
	v.Leader, v.Sync.Members = cluster.Leader{Node: "a", Held: true, Ready: true}, []string{"b", "c"}
	for _, name := range []string{"a", "b", "c"} {
		v.Nodes[name] = cluster.Node{Name: name, Kind: cluster.Manager}
		s.Note(name, Node{IsCurrent: name != "a", Version: "2.45"}, v, noon)
	}
	return s, v
}

func TestWorker(t *testing.T) {
	for name, b := range map[string]Node{
		"silent": {Seen: minute(-1), IsCurrent: true, Version: "2.45"}, "behind": {Seen: noon, Version: "2.45"},
		"upgraded": {Seen: noon, IsCurrent: true, Version: "2.55"}, "not mounted": {Seen: noon, IsCurrent: true, Version: "2.45", Problem: "x"},
	} {
		s, v := trio()
		if s.Worker(Database, v, noon) != "b" || s.Worker(WAL, v, noon) != "a" {
			t.Fatal("a standby takes backups, and the active node archives")
		}
		s.Nodes["b"] = b
		if got := s.Worker(Files, v, noon); got != "c" {
			t.Errorf("b is %s, and %q works", name, got)
		}
		if v.Sync.Members = nil; s.Worker(Files, v, noon) != "a" {
			t.Error("without a standby, the active node works")
		}
	}
}

// Only a backup of files has owners. The other tasks must not burden the active node for that.
func TestStandbyWithUnknownOwnersSavesNoFiles(t *testing.T) {
	s, v := trio()
	v.Sync.Members = []string{"b"}
	s.Note("b", Node{IsCurrent: true, UnknownOwners: true, Version: s.Nodes["a"].Version}, v, noon)
	for task, want := range map[Task]string{Files: "a", Database: "b", Drill: "b"} {
		if got := s.Worker(task, v, noon); got != want {
			t.Errorf("%s: %q works, want %q", task, got, want)
		}
	}
}

func TestOneRunAtATime(t *testing.T) {
	s, v := trio()
	if s.Claim(Database, "c", v, noon) || s.Claim(Drill, "b", v, noon) || !s.Claim(Database, "b", v, noon) {
		t.Fatal("only b takes the first backup, and no drill is due")
	}
	claim := s.Runs[Database]
	s.Change(Database, func(r *Run) { r.Requests++ })
	v.Sync.Members = []string{"c"}
	if s.Claim(Database, "c", v, noon.Add(time.Second)) {
		t.Error("c begins while b runs")
	}
	s.Change(Database, func(r *Run) { r.Seen = time.Time{}; r.End(claim, "", "", noon) })
	if !s.IsDue(Database, nil, noon) || s.IsDue(Database, &cluster.Restore{Step: cluster.RestoreFiles}, noon) {
		t.Error("a request during a run needs another run, but not in the middle of a restore")
	}
}

func TestReport(t *testing.T) {
	s, _ := trio()
	for _, task := range Tasks() {
		s.Change(task, func(r *Run) { r.Succeeded = noon })
	}
	s.Schedules = map[Task]string{WAL: Off, Files: Off}
	const hour = 60
	for at, want := range map[int]string{20 * hour: "", 20*hour + 1: "the last backup of the database is too old: it is from 2026-12-24 12:00 UTC"} {
		if r := s.Report(true, minute(at)); r.Problem != want || r.DrillProblem != "" {
			t.Errorf("in minute %d: %+v, want %q", at, r, want)
		}
	}
	if r := s.Report(true, minute(8*24*hour)); !strings.Contains(r.DrillProblem, "restore drill is too old") {
		t.Errorf("after eight days: %+v", r)
	}
	if r := s.Report(false, noon); r.Problem == "" {
		t.Error("an active node without a repository raises no alarm")
	}
	if s.Archive.Gap = minute(5); !s.IsDue(Database, nil, minute(6)) {
		t.Error("no backup follows a gap")
	}
}

func TestManagersWithDifferentRepositories(t *testing.T) {
	for name, c := range map[string]struct {
		beta Node
		want string
	}{
		"the same":         {Node{Seen: noon, Repository: "/mnt/new"}, ""},
		"another":          {Node{Seen: noon, Repository: "/mnt/old"}, "the managers name different repositories: /mnt/new on alpha, /mnt/old on beta"},
		"a silent node":    {Node{Seen: minute(-1), Repository: "/mnt/old"}, ""},
		"an older release": {Node{Seen: noon}, ""},
		"the same days":    {Node{Seen: noon, Repository: "/mnt/new", KeepDays: 90}, ""},
		"other days":       {Node{Seen: noon, Repository: "/mnt/new", KeepDays: 14}, "the managers have different values of keep_days: 90 on alpha, 14 on beta"},
	} {
		s := State{Since: noon, Nodes: map[string]Node{"alpha": {Seen: noon, Repository: "/mnt/new", KeepDays: 90}, "beta": c.beta}}
		if got := s.Report(true, noon).Problem; got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestArchivedUntil(t *testing.T) {
	former, restored := Branch{Timeline: 2}, Branch{1000, wal.History{{Timeline: 2, LSN: 200}}}
	for name, c := range map[string]struct {
		branch          Branch
		end, restoredOn wal.Timeline
		now, want       time.Time
	}{
		"no restore":                   {former, 2, 0, noon, noon},
		"after a restore":              {restored, 1000, 1000, noon, noon},
		"before a restore":             {former, 1000, 1000, noon, time.Time{}},
		"nothing archived since":       {former, 2, 1000, noon, time.Time{}},
		"before the cluster's restart": {former, 1000, 0, noon, time.Time{}},
		"a clock was ahead":            {former, 2, 0, minute(-60), time.Time{}},
	} {
		s := State{Runs: map[Task]Run{WAL: {Succeeded: noon}}, Archive: Archive{End: wal.Position{Timeline: c.end}}}
		if got := s.ArchivedUntil(c.branch, cluster.View{Info: &cluster.Info{Restored: c.restoredOn}}, c.now); !got.Equal(c.want) {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestIsForeign(t *testing.T) {
	// The cluster is on timeline 5. A partition has abandoned timeline 3.
	v := cluster.View{Info: &cluster.Info{}, Leader: cluster.Leader{Timeline: 5}}
	own := wal.History{{Timeline: 1, LSN: 10}, {Timeline: 2, LSN: 20}}
	began := func(tl wal.Timeline, at wal.LSN) Branch { return Branch{tl, wal.History{{Timeline: 1, LSN: at}}} }
	for _, c := range []struct {
		archived Branch
		want     bool
	}{{began(2, 10), false}, {began(3, 25), false}, {began(5, 20), false}, {began(2, 9), true}, {began(5, 19), true}, {began(6, 30), true}} {
		if IsForeign(c.archived, v, own) != c.want {
			t.Errorf("%v: want %t", c.archived, c.want)
		}
	}
	if v.Leader.Timeline, v.Elected.MaxTimeline = 0, 5; IsForeign(began(5, 20), v, nil) {
		t.Error("the last timeline is foreign during a promotion")
	}
	if v.Info.Restored = 2000; IsForeign(began(1001, 5), v, nil) {
		t.Error("the timeline of an interrupted restore is foreign")
	}
	s, _ := trio()
	if s.Nodes["b"] = (Node{Seen: noon, Foreign: 6}); !strings.Contains(s.Report(true, noon).Problem, "timeline 6") {
		t.Error("a foreign timeline raises no alarm")
	}
}

func TestCompare(t *testing.T) {
	live := Checksums{Tables: map[string]TableChecksum{"t": {3, "17"}}}
	if live.Compare(map[string]TableChecksum{"t": {3, "17"}, "large": {}}) != nil ||
		live.Compare(map[string]TableChecksum{"t": {3, "18"}}) == nil || live.Compare(nil) == nil {
		t.Error("only equal rows may pass")
	}
}

func TestTaskThatIsOffRaisesNoAlarm(t *testing.T) {
	for _, task := range Tasks() {
		s, _ := trio()
		s.Change(task, func(r *Run) { r.End(Run{}, "", "no space", noon) })
		if r := s.Report(true, noon); !strings.Contains(r.Problem+r.DrillProblem, "no space") {
			t.Errorf("%s has failed: %+v", task, r)
		}
		s.Schedules = map[Task]string{task: Off}
		if r := s.Report(true, noon); r.Problem+r.DrillProblem != "" {
			t.Errorf("%s is off: %+v", task, r)
		}
	}
}

func TestNeedsFull(t *testing.T) {
	const day = 24 * 60
	all := []BaseBackup{{Full: true, Began: noon}, {Began: minute(day)}}
	for name, c := range map[string]struct {
		run, drill Run
		now        int
		want       bool
	}{
		"within the week":              {Run{}, Run{Ended: minute(1)}, 2 * day, false},
		"after a week":                 {Run{}, Run{}, 7 * day, true},
		"on request":                   {Run{Requests: 1}, Run{}, 2 * day, true},
		"a drill has failed since":     {Run{}, Run{Ended: minute(1), Error: "x"}, 2 * day, true},
		"a drill has failed before it": {Run{}, Run{Ended: minute(-1), Error: "x"}, 2 * day, false},
	} {
		if got := NeedsFull(all, c.run, State{Runs: map[Task]Run{Drill: c.drill}}, cluster.View{}, minute(c.now)); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestOneFullBackupFollowsAFailedVerify(t *testing.T) {
	all := []BaseBackup{{Full: true, Began: noon}}
	for failed, want := range map[int]bool{-1: false, 1: true, 999: false} { // 999: a clock was ahead
		if got := NeedsFull(all, Run{}, State{VerifyFailed: minute(failed)}, cluster.View{}, minute(60)); got != want {
			t.Errorf("it failed in minute %d: got %t", failed, got)
		}
	}
}
