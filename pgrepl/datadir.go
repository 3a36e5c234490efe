package pgrepl

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/internal/wait"
)

// DataDir is the data directory: its control file, WAL, marks and lock, and the processes that run
// in it. It needs no running server.
type DataDir struct {
	cfg  *Config
	user *systemUser

	slowPromotion atomic.Bool // Promote has waited for longer than replayConflictTimeout
}

// postmaster returns the PID of the server on the data directory, or 0. It verifies the PID in
// postmaster.pid, which another process may have reused.
func (d *DataDir) postmaster() int {
	if pid, _ := d.readPIDFile(); pid > 0 && d.isOurs(pid) {
		return pid
	}
	return 0
}

// readPIDFile returns the PID and the status in postmaster.pid, or zero values.
func (d *DataDir) readPIDFile() (pid int, status string) {
	const statusLine = 7
	text, _ := d.user.ReadFile(filepath.Join(d.cfg.DataDir, "postmaster.pid"))
	lines := strings.Split(string(text), "\n")
	pid, _ = strconv.Atoi(strings.TrimSpace(lines[0]))
	if len(lines) > statusLine {
		status = strings.TrimSpace(lines[statusLine])
	}
	return pid, status
}

// FinishShutdown turns a smart shutdown into a fast one. A smart shutdown refuses new sessions and
// waits for the old ones, but ours never end, and every check passes on them. A server that is
// already in a fast or an immediate shutdown ignores the signal.
func (d *DataDir) FinishShutdown() {
	if pid, status := d.readPIDFile(); status == "stopping" && pid > 0 && d.isOurs(pid) {
		_ = syscall.Kill(pid, syscall.SIGINT) // it may have ended just now
	}
}

// ServerPID returns the PID of a postmaster that clients may reach, or 0. That excludes a private
// server, and also single-user mode and "postgres -C", which write no status.
func (d *DataDir) ServerPID() int {
	pid, status := d.readPIDFile()
	if pid <= 0 || status == "" || !d.isOurs(pid) {
		return 0
	}
	argv, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if err != nil || len(argv) == 0 || strings.Contains(string(argv), "/"+privatePrefix) {
		return 0
	}
	return pid
}

// IsUpgraded reports whether another file has replaced the program of a running process. A package
// stops the server before it does that, but handler-runner starts it again at once.
func IsUpgraded(pid int) bool {
	program, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid))
	program, isGone := strings.CutSuffix(program, " (deleted)")
	return isGone && exists(program)
}

// StopServer stops the server of ServerPID with a fast shutdown, and kills it after timeout. It
// returns the PID, also with an error, or 0 if no such server runs. If ctx ends first, the
// shutdown continues: a kill would keep the last WAL from the standbys.
func (d *DataDir) StopServer(ctx context.Context, timeout time.Duration) (pid int, err error) {
	if pid = d.ServerPID(); pid == 0 {
		return 0, nil
	}
	defer wrap(&err, "stop postmaster %d", pid)
	_ = syscall.Kill(pid, syscall.SIGINT) // it may have ended just now
	fast, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	go d.terminateLogicalSenders(fast) // reading the title of a hung process must not delay the kill
	if wait.Until(fast, pollInterval, func() (bool, error) { return !d.isOurs(pid), nil }) == nil {
		return pid, nil
	}
	if err := ctx.Err(); err != nil {
		return pid, err
	}
	d.cfg.Logger.Warn("fast shutdown did not finish; killing PostgreSQL", "pid", pid)
	return pid, killServerIn(ctx, d.cfg.DataDir)
}

// terminateLogicalSenders terminates logical walsenders until ctx ends. A fast shutdown waits until
// their clients have confirmed all WAL, which some never do. A walsender whose client does not read
// needs a second signal.
func (d *DataDir) terminateLogicalSenders(ctx context.Context) {
	const every = 50 * time.Millisecond
	_ = wait.Until(ctx, every, func() (bool, error) {
		for pid, title := range d.children() {
			if isLogicalSender(title) {
				_ = d.terminate(pid) // the next round tries again
			}
		}
		return false, nil
	})
}

// isLogicalSender judges a process by its title, because a server that shuts down refuses sessions.
// A physical walsender has the same title until it first sends WAL, so the role must protect those
// of the standbys.
func isLogicalSender(title string) bool {
	_, sender, ok := strings.Cut(title, ": walsender ")
	return ok && strings.HasSuffix(sender, " START_REPLICATION") && !strings.HasPrefix(sender, ReplicaRole+" ")
}

// killServerIn kills all PostgreSQL processes that run in dir, and waits until they are gone.
// Backends outlive a killed postmaster, and could still commit.
func killServerIn(ctx context.Context, dir string) error {
	return wait.Until(ctx, pollInterval, func() (gone bool, err error) {
		all, err := procfs.AllProcs()
		gone = err == nil
		for _, p := range all {
			if runsIn(p.PID, dir) {
				gone = false
				_ = syscall.Kill(p.PID, syscall.SIGKILL) // the next round shows whether it worked
			}
		}
		return gone, err
	})
}

// isOurs reports whether pid is a PostgreSQL process that runs in the data directory.
func (d *DataDir) isOurs(pid int) bool { return runsIn(pid, d.cfg.DataDir) }

func runsIn(pid int, dataDir string) bool {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return false
	}
	if name, _ := process.Comm(); name != "postgres" && name != "postmaster" {
		return false
	}
	// Compare inodes. The path that procfs reads may be that of another mount namespace.
	cwd, err1 := os.Stat(fmt.Sprintf("/proc/%d/cwd", pid))
	dir, err2 := os.Stat(dataDir)
	return err1 == nil && err2 == nil && os.SameFile(cwd, dir)
}

// children returns the titles of the postmaster's child processes, by their PIDs.
func (d *DataDir) children() map[int]string {
	// procfs cannot list the children of a process, except by reading all processes.
	list, _ := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", d.postmaster()))
	titles := map[int]string{}
	for child := range strings.FieldsSeq(string(list)) {
		pid, _ := strconv.Atoi(child)
		title, _ := os.ReadFile("/proc/" + child + "/cmdline")
		titles[pid] = strings.TrimRight(string(title), " \x00")
	}
	return titles
}

// terminate signals a process that no SQL function can end, such as a WAL receiver.
func (d *DataDir) terminate(pid int) error {
	if !d.isOurs(pid) {
		return nil // it has already exited
	}
	if err := syscall.Kill(pid, syscall.SIGTERM); err != nil && err != syscall.ESRCH {
		return fmt.Errorf("terminate process %d: %w", pid, err)
	}
	return nil
}

// checkOverridden fails if postgresql.auto.conf contains one of our settings. That file overrides
// all others.
func (d *DataDir) checkOverridden() error {
	text, err := d.user.ReadFile(d.autoConf())
	if err != nil {
		return nil // no data directory yet
	}
	if name := overriddenIn(string(text)); name != "" {
		return fmt.Errorf("%w: %s in %s/postgresql.auto.conf; run ALTER SYSTEM RESET %s, or delete the line while the server is stopped",
			ErrOverridden, name, d.cfg.DataDir, name)
	}
	return nil
}

func (d *DataDir) autoConf() string { return filepath.Join(d.cfg.DataDir, "postgresql.auto.conf") }

// ensureAutoConf creates an empty postgresql.auto.conf if a restore has left none. The server logs
// a missing one at each query of pg_file_settings.
func (d *DataDir) ensureAutoConf() error {
	if _, err := d.user.ReadFile(d.autoConf()); !isMissing(err) {
		return err
	}
	return d.user.writeFile(d.autoConf(), "", 0o600)
}

// resetOverridden removes our settings from postgresql.auto.conf, like ALTER SYSTEM RESET. They
// could turn off synchronous replication, or keep a standby from following.
func (d *DataDir) resetOverridden() error {
	if d.checkOverridden() == nil {
		return nil
	}
	text, err := d.user.ReadFile(d.autoConf())
	if err != nil {
		return err
	}
	var kept strings.Builder
	for line := range strings.Lines(string(text)) {
		if name := overriddenIn(line); name != "" {
			d.cfg.Logger.Warn("undoing ALTER SYSTEM, because understudy manages this setting", "setting", name)
		} else {
			kept.WriteString(line)
		}
	}
	return d.user.writeFile(d.autoConf(), kept.String(), 0o600)
}

// resetListenAddresses removes listen_addresses from a postgresql.auto.conf that came from another
// node, unless the value fits every host.
func (d *DataDir) resetListenAddresses() error {
	text, err := d.user.readOptional(d.autoConf())
	kept := strings.Join(slices.DeleteFunc(strings.SplitAfter(text, "\n"), func(line string) bool {
		set := parseSetting(line)
		return set.name == "listen_addresses" && !fitsEveryHost(set.value)
	}), "")
	if err != nil || kept == text {
		return err
	}
	d.cfg.Logger.Warn("undoing the source's ALTER SYSTEM, because this node has other addresses", "setting", "listen_addresses")
	return d.user.writeFile(d.autoConf(), kept, 0o600)
}

// fitsEveryHost reports whether a value of listen_addresses has a wildcard, and otherwise only
// loopback addresses.
func fitsEveryHost(list string) (fits bool) {
	for address := range strings.SplitSeq(strings.ToLower(list), ",") {
		switch strings.Trim(address, ` "`) {
		case "*", "0.0.0.0", "::":
			fits = true
		case "localhost", "127.0.0.1", "::1":
		default:
			return false
		}
	}
	return fits
}

func overriddenIn(autoConf string) string {
	for line := range strings.Lines(autoConf) {
		name, _, _ := strings.Cut(strings.TrimSpace(line), "=")
		name = strings.ToLower(strings.TrimSpace(name))
		if slices.Contains(ownNames(), name) {
			return name
		}
	}
	return ""
}
