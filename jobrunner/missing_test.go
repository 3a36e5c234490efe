package jobrunner

import (
	"context"
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// A standby runs no job, so only the next failover would show what it lacks.
func TestANodeReportsWhatItsJobsLack(t *testing.T) {
	me, err := user.Current()
	must(t, err)
	for _, c := range []struct {
		kind                           cluster.Kind
		where                          jobs.Where
		user, program, directory, want string
	}{
		{cluster.Manager, jobs.OnActive, me.Username, "/bin/true", "/", ""},
		{cluster.Manager, jobs.OnActive, me.Username, "/missing", "/", "/missing"},
		{cluster.Manager, jobs.OnAny, me.Username, "/bin/true", "/missing", "/missing"},
		{cluster.Manager, jobs.OnActive, "no-such-user", "/bin/true", "/", "no-such-user"},
		{cluster.Manager, jobs.OnActive, me.Username, "/tmp/hidden", "/var/tmp/hidden", ""},
		{cluster.Manager, jobs.OnActive, me.Username, "/var/run/leader-unit/tool", "/run/leader-unit", ""},
		{cluster.Manager, jobs.OnRunner, me.Username, "/missing", "/", ""},
		{cluster.Runner, jobs.OnActive, me.Username, "/missing", "/", ""},
		{cluster.Runner, jobs.OnAny, me.Username, "/missing", "/", "/missing"},
	} {
		r := &Runner{host: &node.Host{}, self: cluster.Node{Kind: c.kind}, stat: os.Stat}
		r.host.Config.Jobs = config.Jobs{{Name: "mail", Where: c.where, User: c.user, Command: []string{c.program}, Directory: c.directory}}
		if got := r.missing(); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// A job there would read old files, and could succeed.
func TestARunnerWhoseFileSyncFailsOffersNoJobs(t *testing.T) {
	me, err := user.Current()
	must(t, err)
	folders := []config.Folder{{Path: "/srv/files"}}
	for name, c := range map[string]struct {
		folders []config.Folder
		files   cluster.FilesReport
		offers  int
	}{
		"file-sync works":        {folders, cluster.FilesReport{At: time.Now()}, 1},
		"it has no folders":      {nil, cluster.FilesReport{}, 1},
		"file-sync does not run": {folders, cluster.FilesReport{}, 0},
		"its disk is full":       {folders, cluster.FilesReport{At: time.Now(), NoRoom: true}, 0},
		"a folder fails":         {folders, cluster.FilesReport{At: time.Now(), Broken: true}, 0},
	} {
		r := &Runner{host: &node.Host{Layout: config.Paths(t.TempDir())}}
		r.host.Config.Jobs = config.Jobs{{Name: "mail", User: me.Username}}
		r.host.Config.Files, c.files.PID = c.folders, os.Getpid()
		must(t, os.MkdirAll(filepath.Dir(r.host.Layout.Files()), 0o755))
		must(t, statefile.Write(r.host.Layout.Files(), c.files))
		// The leases of its running attempts still need the clock.
		if o, err := r.Offer(); err != nil || len(o.Names) != c.offers || o.Clock == 0 {
			t.Errorf("%s: got %+v (%v), want %d jobs", name, o, err, c.offers)
		}
	}
}

// Without a report, the alarms would miss the jobs that fail, and blame job-runner.
func TestAMountThatHangsHoldsUpNoReport(t *testing.T) {
	t.Parallel()
	me, err := user.Current()
	must(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	mount, answer := context.WithCancel(t.Context())
	defer answer()
	r := &Runner{host: &node.Host{Layout: config.Paths(t.TempDir())}, self: cluster.Node{Name: "b", Kind: cluster.Manager}}
	r.stat = func(string) (os.FileInfo, error) { <-mount.Done(); return nil, os.ErrNotExist }
	r.view.Store(&cluster.View{})
	r.problem.Store(new(""))
	r.host.Config.Jobs = config.Jobs{{Name: "mail", User: me.Username, Command: []string{"/mnt/mail"}, Directory: "/"}}
	must(t, os.MkdirAll(r.host.Layout.Run, 0o755))
	ended := make(chan error)
	go func() { ended <- r.Run(ctx) }()
	expect := func(problem string) {
		t.Helper()
		must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
			report, err := statefile.Read[cluster.JobsReport](r.host.Layout.Jobs())
			return err == nil && strings.Contains(report.Problem, problem), nil
		}))
	}
	expect("")
	answer()
	expect("/mnt/mail")
	cancel()
	must(t, <-ended)
}
