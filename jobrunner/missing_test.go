package jobrunner

import (
	"os/user"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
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
		{cluster.Manager, jobs.OnRunner, me.Username, "/missing", "/", ""},
		{cluster.Runner, jobs.OnActive, me.Username, "/missing", "/", ""},
		{cluster.Runner, jobs.OnAny, me.Username, "/missing", "/", "/missing"},
	} {
		r := &Runner{host: &node.Host{}, self: cluster.Node{Kind: c.kind}}
		r.problem.Store(new(""))
		r.host.Config.Jobs = config.Jobs{{Name: "mail", Where: c.where, User: c.user, Command: []string{c.program}, Directory: c.directory}}
		if got := r.report(t.Context()).Problem; !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
