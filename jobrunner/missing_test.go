package jobrunner

import (
	"context"
	"os"
	"os/user"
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
