package alert

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// The first two troubles of each case have one cause, and the last has another.
func TestANewCauseOfARaisedAlarmIsSent(t *testing.T) {
	for name, c := range map[string]struct {
		set      func(r *cluster.Report, trouble []string)
		troubles [3]string
	}{
		"jobs": {func(r *cluster.Report, names []string) {
			r.Vitals.Jobs.At = r.Vitals.At
			for _, name := range names {
				r.Vitals.Jobs.Jobs = append(r.Vitals.Jobs.Jobs, cluster.JobSummary{Name: name, LastFailure: r.Vitals.At})
			}
		}, [3]string{"cleanup|thumbnails1", "cleanup", "cleanup|thumbnails2"}},
		"checks": {failChecks, [3]string{"mail|queue", "mail", "mail|login"}},
		"config": {func(r *cluster.Report, paths []string) {
			for _, path := range paths {
				r.Config = append(r.Config, cluster.ConfigStatus{Path: path, Problem: "refused"})
			}
		}, [3]string{"/etc/a|/etc/b", "/etc/a", "/etc/a|/etc/c"}},
		"disks": {func(r *cluster.Report, paths []string) {
			for _, path := range paths {
				r.Vitals.Disks = append(r.Vitals.Disks, cluster.Disk{Path: path, Free: 5 << 30, Size: 100 << 30})
			}
		}, [3]string{"/srv|/home", "/srv", "/srv|/var/lib/postgresql"}},
		"daemons": {func(r *cluster.Report, down []string) {
			r.WatcherDown, r.Vitals.HasConsul = true, !slices.Contains(down, "consul")
		}, [3]string{"watcher", "watcher", "watcher|consul"}},
		"exports": {func(r *cluster.Report, ids []string) { r.Vitals.KeptWrites = ids }, [3]string{"e1|e2", "e1", "e1|e3"}},
		"backups": {func(r *cluster.Report, problem []string) { r.Vitals.Backups.Problem = problem[0] },
			[3]string{"b cannot use the repository: timeout", "b cannot use the repository: no route", "WAL is not archived: no space"}},
		"files": {func(r *cluster.Report, warnings []string) { r.Files.Warnings = warnings },
			[3]string{"1 file changed on two nodes", "2 files changed on two nodes", "the removal of 5000 files is held|2 files changed on two nodes"}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld()
			for i, want := range [][]string{{RaiseAlarm}, nil, {RaiseAlarm}} {
				w.report = func(r *cluster.Report) { c.set(r, strings.Split(c.troubles[i], "|")) }
				expect(t, w.run(2*time.Minute), want...)
			}
		})
	}
}

func failChecks(r *cluster.Report, names []string) {
	for _, name := range names {
		r.Checks = append(r.Checks, cluster.AppCheck{Name: name, Status: cluster.AppFailing, Alarm: true})
	}
}

func TestANewCauseMustLastAndIsNamed(t *testing.T) {
	w := newWorld()
	fail := func(d time.Duration, names ...string) []Message {
		w.report = func(r *cluster.Report) { failChecks(r, names) }
		return w.run(d)
	}
	expect(t, fail(time.Minute, "mail"), RaiseAlarm)
	expect(t, fail(5*time.Second, "mail", "login"))
	expect(t, fail(time.Minute, "mail"))
	sent := fail(time.Minute, "mail", "login")
	if expect(t, sent, RaiseAlarm); len(sent) > 0 && !strings.Contains(sent[0].Summary, "login") {
		t.Errorf("got %q", sent[0].Summary)
	}
	expect(t, fail(2*time.Second, "mail"))
	expect(t, fail(time.Minute, "mail", "login"))
}

// A check does not fail while its unit is down, so a crash loop makes it come and go.
func TestACheckThatFailsAgainIsNotSentAgain(t *testing.T) {
	w := newWorld()
	var sent []Message
	for _, names := range slices.Repeat([][]string{{"mail", "login"}, {"mail"}}, 3) {
		w.report = func(r *cluster.Report) { failChecks(r, names) }
		sent = append(sent, w.run(time.Minute)...)
	}
	expect(t, sent, RaiseAlarm)
}

func TestTwoCausesOfTheBackupAlarmAreSentOnceEach(t *testing.T) {
	w := newWorld()
	var sent []Message
	for _, problem := range slices.Repeat([]string{"b cannot use the repository", "WAL is not archived"}, 3) {
		w.report = func(r *cluster.Report) { r.Vitals.Backups.Problem = problem }
		sent = append(sent, w.run(time.Minute)...)
	}
	expect(t, sent, RaiseAlarm, RaiseAlarm)
}

// A backup of the database can fail for days, as after a clock was ahead.
func TestAFailingBackupHidesNoOther(t *testing.T) {
	w, now := newWorld(), time.Now()
	s := backups.State{Since: now}
	fail := func(task backups.Task) []Message {
		s.Change(task, func(r *backups.Run) { r.Node, r.Error = "b", "no room" })
		w.report = func(r *cluster.Report) { r.Vitals.Backups = s.Report(true, now) }
		return w.run(time.Minute)
	}
	expect(t, fail(backups.Database), RaiseAlarm)
	sent := fail(backups.Files)
	expect(t, sent, RaiseAlarm)
	if text := sent[0].Events[0].Text; !strings.Contains(text, "backup of the files") {
		t.Errorf("the alert says: %s", text)
	}
	s.Archive.Problem = "no room"
	expect(t, fail(backups.WAL), RaiseAlarm) // one fault, and one message
}
