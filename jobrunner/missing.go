package jobrunner

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os/user"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
)

// watchMissing keeps the result of missing for the report, until ctx ends.
func (r *Runner) watchMissing(ctx context.Context) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = reportEvery {
		r.lacks.Store(new(r.missing()))
	}
}

// missing names a user, a program or a directory that this node lacks for a job that it may have to
// run, or returns "".
func (r *Runner) missing() string {
	elsewhere := jobs.OnRunner
	if r.self.Kind == cluster.Runner {
		elsewhere = jobs.OnActive
	}
	for _, j := range r.host.Config.Jobs {
		if j.Where == elsewhere {
			continue
		}
		if _, err := user.Lookup(j.User); errors.As(err, new(user.UnknownUserError)) {
			return fmt.Sprintf("the job %s cannot start, because its user %s does not exist", j.Name, j.User)
		}
		for _, path := range []string{j.Command[0], j.Directory} {
			if r.isMissing(path) {
				return fmt.Sprintf("the job %s cannot start, because %s does not exist", j.Name, path)
			}
		}
	}
	return ""
}

// isMissing is false for a path that this daemon cannot judge. It has its own /tmp and /var/tmp.
// And a leader unit's directory in /run exists only on the active node.
func (r *Runner) isMissing(path string) bool {
	for _, dir := range []string{"/tmp/", "/var/tmp/", "/run/", "/var/run/"} {
		if strings.HasPrefix(path, dir) {
			return false
		}
	}
	_, err := r.stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
