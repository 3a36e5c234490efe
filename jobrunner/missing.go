package jobrunner

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
)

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
			if isMissing(path) {
				return fmt.Sprintf("the job %s cannot start, because %s does not exist", j.Name, path)
			}
		}
	}
	return ""
}

// isMissing is false for a path that this daemon cannot see. It has its own /tmp and /var/tmp.
func isMissing(path string) bool {
	if path == "" || strings.HasPrefix(path, "/tmp/") || strings.HasPrefix(path, "/var/tmp/") {
		return false
	}
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
