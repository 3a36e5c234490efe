package config

import (
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// Layout holds the paths of understudy's files on a host.
type Layout struct {
	Root   string // "/" on a real host
	Config string // understudy.yaml
	SSL    string // cluster-ssl: certificates and keys
	Units  string // our drop-ins; see dropIns
	State  string // state that survives a reboot
	Run    string // state that must not survive a reboot
	Log    string // cluster.log
}

// dropIns is in systemd's search path. 'systemctl revert' would delete a drop-in in
// /etc/systemd/system. /usr may be read-only, and /usr/local may be mounted after systemd has
// loaded the units.
const dropIns = "etc/systemd/system.attached"

// Paths returns the layout under root; an empty root is "/".
func Paths(root string) Layout {
	if root == "" {
		root = "/"
	}
	at := func(p string) string { return filepath.Join(root, p) }
	return Layout{
		Root:   at("/"),
		Config: at("etc/understudy/understudy.yaml"),
		SSL:    at("etc/understudy/cluster-ssl"),
		Units:  at(dropIns),
		State:  at("var/lib/understudy"),
		Run:    at("run/understudy"),
		Log:    at("var/log/understudy"),
	}
}

// Verdict is the file of consul-watcher's connectivity verdict.
func (l Layout) Verdict() string { return filepath.Join(l.Run, "verdict.json") }

// BootWaitOver exists once a manager has caught up since its boot, or an operator has created it.
func (l Layout) BootWaitOver() string { return filepath.Join(l.Run, "boot-wait-over") }

// BootID is the file by which file-sync tells a boot from a restart.
func (l Layout) BootID() string { return filepath.Join(l.Run, "boot-id") }

// Files is the file of file-sync's report.
func (l Layout) Files() string { return filepath.Join(l.Run, "files.json") }

// Storage is the file in which check-runner reports whether the database's disk accepts writes.
func (l Layout) Storage() string { return filepath.Join(l.Run, "storage.json") }

// Services is the file in which check-runner reports on the application.
func (l Layout) Services() string { return filepath.Join(l.Run, "services.json") }

// CheckCommands is the socket of the process that runs the commands of checks as a user.
func (l Layout) CheckCommands(user string) string {
	return l.systemdSocket("checks-" + user)
}

// systemdSocket returns the path of a socket that systemd creates. Its folder belongs to root,
// because systemd follows links when it sets the socket's owner.
func (l Layout) systemdSocket(name string) string { return filepath.Join(l.Run+"-sockets", name) }

// Deadman is the dead man's switch. handler-runner arms it, and consul-watcher watches it.
func (l Layout) Deadman() string { return filepath.Join(l.Run, "lease") }

// Fence lists the units that the dead man's switch ends.
func (l Layout) Fence() string { return filepath.Join(l.Run, "fence.json") }

// Helper is the socket of postgres-helper.
func (l Layout) Helper() string { return l.systemdSocket("postgres-helper") }

// AddressKeeper is the socket of address-keeper.
func (l Layout) AddressKeeper() string { return l.systemdSocket("address-keeper") }

// FileSyncSocket is the socket of file-sync.
func (l Layout) FileSyncSocket() string { return filepath.Join(l.Run, "file-sync.sock") }

// FilePath strips the root from a path, so that it is the same on all nodes.
func (l Layout) FilePath(path string) cluster.FilePath {
	if rest, below := strings.CutPrefix(path, l.Root+"/"); below {
		path = "/" + rest
	}
	return cluster.FilePath(path)
}

// InitSocket is the socket of a dev node's init.
func (l Layout) InitSocket() string { return filepath.Join(l.Run, "init.sock") }

// Handler is the durable state of handler-runner: its state, promise and epoch.
func (l Layout) Handler() string { return filepath.Join(l.State, "handler.json") }

// LastView is handler-runner's last view of the cluster.
func (l Layout) LastView() string { return filepath.Join(l.State, "cluster.json") }

// Members holds what consul-watcher needs to know while Consul is unreachable.
func (l Layout) Members() string { return filepath.Join(l.State, "members.json") }

// Membership holds the host's identity and the progress of start or join.
func (l Layout) Membership() string { return filepath.Join(l.State, "membership.json") }

// OperatorToken holds the Consul token of the understudy command. It belongs to root, and is
// outside the daemons' directory.
func (l Layout) OperatorToken() string {
	return filepath.Join(filepath.Dir(l.Config), "operator.token")
}

// Removed marks a removed node. It keeps all units from starting except handler-runner, which
// reports the removal.
func (l Layout) Removed() string { return filepath.Join(l.State, "removed") }

// Polkit is the rule that says which units the daemons may start and stop.
func (l Layout) Polkit() string {
	return filepath.Join(l.Root, "etc/polkit-1/rules.d/50-understudy.rules")
}

// ConsulData is the data directory of the local Consul agent.
func (l Layout) ConsulData() string { return filepath.Join(l.State, "consul") }

// ConsulConfig is the agent's configuration file, written by start and join.
func (l Layout) ConsulConfig() string { return filepath.Join(l.State, "consul.json") }

// FileSync holds the indexes of the folders and the kept versions.
func (l Layout) FileSync() string { return filepath.Join(l.State, "file-sync") }

// Divergence holds the exports of the writes that this node lost when it diverged.
func (l Layout) Divergence() string { return filepath.Join(l.State, "divergence") }

// ConfigHelper is the socket of config-helper.
func (l Layout) ConfigHelper() string { return filepath.Join(l.Run, "config-helper.sock") }

// configState is outside State, which belongs to the daemons' user.
func (l Layout) configState() string { return filepath.Join(l.Root, "var/lib/understudy-config") }

// ConfigRevisions holds the revisions of each path under config:.
func (l Layout) ConfigRevisions() string { return filepath.Join(l.configState(), "revisions") }

// ConfigVersions holds the previous versions of those paths.
func (l Layout) ConfigVersions() string { return filepath.Join(l.configState(), "versions") }

// Vitals is the file in which the monitor reports on this host.
func (l Layout) Vitals() string { return filepath.Join(l.Run, "vitals.json") }

// MonitorSocket is the socket of the monitor.
func (l Layout) MonitorSocket() string { return filepath.Join(l.Run, "monitor.sock") }

// Alerts holds the alerts that this node raised while it had no Consul.
func (l Layout) Alerts() string { return filepath.Join(l.State, "alerts.json") }

// Users is the monitor's copy of the dashboard's users.
func (l Layout) Users() string { return filepath.Join(l.State, "users.json") }

// Cache holds restic's temporary files, and its cache for S3. It belongs to root.
func (l Layout) Cache() string { return filepath.Join(l.Root, "var/cache/understudy") }

// Restore holds the progress of a restore, and the files that restores have replaced. It belongs to
// root.
func (l Layout) Restore() string { return filepath.Join(l.Root, "var/lib/understudy-restore") }

// Jobs is the file of job-runner's report.
func (l Layout) Jobs() string { return filepath.Join(l.Run, "jobs.json") }

// JobRunnerSocket is the socket of job-runner.
func (l Layout) JobRunnerSocket() string { return filepath.Join(l.Run, "job-runner.sock") }

// Executor is the socket of the process that runs the jobs of a user.
func (l Layout) Executor(user string) string { return l.systemdSocket("jobs-" + user) }
