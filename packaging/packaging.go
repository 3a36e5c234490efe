// Package packaging holds the files that an installation puts on a host. The unit files have the
// paths of a real host. Package dev mirrors them in a list of its own.
package packaging

import (
	"embed"
	"fmt"
	"io/fs"
	"path"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

//go:embed systemd
var files embed.FS

// Setup is the script that installs what a host needs to build understudy, and,
// with the argument "test", to test it.
//
//go:embed setup
var Setup string

// PostgresDropIn is the drop-in that start and join install for PostgreSQL's unit, after they
// have put in the host's paths. The package does not install it.
const PostgresDropIn = "postgresql@15-main.service.d/understudy.conf"

// MonitorUnit is the unit of the monitor.
const MonitorUnit = "understudy-monitor.service"

// Daemons returns understudy's own units, in the order in which a joining host starts them.
func Daemons() []string {
	return []string{
		"understudy-consul.service",
		"understudy-consul-watcher.service",
		"understudy-postgres-helper.service",
		"understudy-config-helper.service",
		"understudy-check-runner.service",
		"understudy-file-sync.service",
		"understudy-address-keeper.service",
		"understudy-backup-runner.service",
		"understudy-job-runner.service",
		MonitorUnit,
		"understudy-handler-runner.service",
	}
}

// DaemonsOf returns those of the Daemons that run on a kind of member.
func DaemonsOf(kind cluster.Kind) []string {
	ofWitness := []string{"understudy-consul.service", "understudy-consul-watcher.service", MonitorUnit, "understudy-handler-runner.service"}
	return slices.DeleteFunc(Daemons(), func(u string) bool {
		return kind == cluster.Witness && !slices.Contains(ofWitness, u) || kind == cluster.Runner && u == "understudy-backup-runner.service"
	})
}

// CheckCommandsSocket returns the socket unit through which check-runner runs commands as a user.
func CheckCommandsSocket(user string) string { return "understudy-check-commands@" + user + ".socket" }

// JobsSocket returns the socket unit through which job-runner runs jobs as a user.
func JobsSocket(user string) string { return "understudy-jobs@" + user + ".socket" }

// Unit returns the text of a unit file, by its path below systemd's unit directory. If there is no
// such file, the error wraps fs.ErrNotExist.
func Unit(name string) (string, error) {
	text, err := fs.ReadFile(files, path.Join("systemd", name))
	if err != nil {
		return "", fmt.Errorf("read unit file: %w", err)
	}
	return string(text), nil
}
