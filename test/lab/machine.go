package lab

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/dev/procs"
)

// ErrOff means that the machine is not running.
var ErrOff = errors.New("the machine is off")

// Mount shares a folder or a file of this host with a machine.
type Mount struct {
	Host, Inside string // absolute paths
	// Over makes the mount writable for every user, through an overlay. The changes are private to
	// the machine and are deleted with it.
	Over bool
	// Shared makes the mount writable, like a network file system. All machines see the changes.
	Shared bool
}

// Machine is one Debian host. Its disk survives reboots and power cuts. Only Run is safe for
// concurrent use.
type Machine struct {
	Name    string
	Address netip.Addr

	lab    *Lab
	dir    string // its disk, a layer over the image
	mounts []Mount
	groups []string // control groups

	nspawn  *exec.Cmd
	exited  chan struct{} // closed when nspawn has ended
	initPID int           // host PID of the machine's init; 0 if it is off
}

// Machine adds a machine that is off. Its name is its host name, of at most 8
// letters and digits.
func (l *Lab) Machine(ctx context.Context, name string, address netip.Addr, mounts ...Mount) (*Machine, error) {
	m := &Machine{Name: name, Address: address, lab: l, dir: filepath.Join(l.dir, name), mounts: mounts}
	var err error
	if m.groups, err = makeGroups(filepath.Base(l.dir) + "-" + name); err != nil {
		return nil, fmt.Errorf("add machine %s: %w", name, err)
	}
	l.machines = append(l.machines, m)
	if err := m.mountDisk(ctx); err != nil {
		return nil, fmt.Errorf("add machine %s: %w", name, err)
	}
	return m, nil
}

// inGroups moves the shell into the control groups listed before "--", and then executes the rest.
// A process cannot be started directly in a v1 group.
const inGroups = `while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs" || exit 1; shift; done; shift; exec "$@"`

// Boot starts the machine and waits until its systemd has started all units, or until ctx ends. A
// failed unit is not an error.
func (m *Machine) Boot(ctx context.Context) error {
	if m.initPID != 0 {
		return nil
	}
	nspawn, err := m.commandLine()
	if err != nil {
		return fmt.Errorf("boot %s: %w", m.Name, err)
	}
	console, err := os.OpenFile(filepath.Join(m.dir, "console"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("boot %s: %w", m.Name, err)
	}
	defer console.Close()
	argv := append(append([]string{"-c", inGroups, "sh"}, m.groups...), "--")
	m.nspawn = exec.Command("sh", append(argv, m.lab.inside(nspawn...)...)...)
	m.nspawn.Stdout, m.nspawn.Stderr = console, console
	if err := m.nspawn.Start(); err != nil {
		return fmt.Errorf("boot %s: %w", m.Name, err)
	}
	m.exited = make(chan struct{})
	go func(c *exec.Cmd, exited chan struct{}) {
		_ = c.Wait() // PowerOff and PowerCut check the outcome
		close(exited)
	}(m.nspawn, m.exited)
	if err := waitUntil(ctx, "systemd is up", func() error { return m.up(ctx) }); err != nil {
		output, _ := os.ReadFile(console.Name())
		return fmt.Errorf("boot %s: %w: the console says: %s", m.Name, err, output)
	}
	return nil
}

func (m *Machine) commandLine() ([]string, error) {
	argv := []string{"systemd-nspawn", "--quiet", "--boot", "--directory=" + m.root(), "--machine=ul-" + m.Name, "--hostname=" + m.Name,
		"--register=no", "--keep-unit", "--network-bridge=" + bridge, "--resolv-conf=off", "--timezone=off", "--console=pipe",
		"--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self"} // as on a real host
	for i, mount := range m.mounts {
		if mount.Shared {
			argv = append(argv, "--bind="+mount.Host+":"+mount.Inside)
			continue
		}
		if !mount.Over {
			argv = append(argv, "--bind-ro="+mount.Host+":"+mount.Inside)
			continue
		}
		upper := filepath.Join(m.dir, "over", strconv.Itoa(i))
		if err := openToAll(mount.Host, upper); err != nil {
			return nil, err
		}
		argv = append(argv, "--overlay="+mount.Host+":"+upper+":"+mount.Inside)
	}
	return argv, nil
}

// openToAll creates an overlay layer that makes a folder and its direct subfolders writable for
// every user.
func openToAll(lower, upper string) error {
	if err := os.MkdirAll(filepath.Dir(upper), 0o755); err != nil {
		return err
	}
	entries, err := os.ReadDir(lower)
	if err != nil {
		return err
	}
	dirs := []string{upper}
	for _, e := range entries {
		if e.IsDir() {
			dirs = append(dirs, filepath.Join(upper, e.Name()))
		}
	}
	for _, d := range dirs {
		if err := errors.Join(os.MkdirAll(d, 0o755), os.Chmod(d, 0o777)); err != nil {
			return err
		}
	}
	return nil
}

// up returns nil once systemd has finished booting, and finds its process.
func (m *Machine) up(ctx context.Context) error {
	nspawn, err := onlyChild(m.nspawn.Process.Pid)
	if err != nil {
		return err
	}
	leader, err := onlyChild(nspawn)
	if err != nil {
		return err
	}
	// Until it executes systemd, the child is still nspawn.
	stat, err := procs.Stat(leader)
	if err != nil || stat.Comm != "systemd" {
		return fmt.Errorf("process %d is %q: %w", leader, stat.Comm, errors.Join(err, ErrOff))
	}
	m.initPID = leader
	state, err := m.Run(ctx, "root", "systemctl", "is-system-running")
	switch strings.TrimSpace(state) {
	case "running", "degraded":
		return nil
	}
	return fmt.Errorf("systemd is %q: %w", strings.TrimSpace(state), errors.Join(err, ErrOff))
}

// Path returns this host's path to a file of a running machine.
func (m *Machine) Path(inside string) string {
	return filepath.Join("/proc", strconv.Itoa(m.initPID), "root", inside)
}

// Run runs a command in the machine as a user, in that user's home and with a login environment. It
// returns the combined output, which an error includes too. The command and its children are killed
// when ctx ends. The error wraps ErrOff if the machine is off.
func (m *Machine) Run(ctx context.Context, user string, argv ...string) (string, error) {
	if m.initPID == 0 {
		return "", fmt.Errorf("run %s on %s: %w", argv[0], m.Name, ErrOff)
	}
	home := "/home/" + user
	path := "/usr/local/bin:/usr/bin:/bin"
	if user == "root" {
		home, path = "/root", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
	}
	in := []string{"nsenter", "--target", strconv.Itoa(m.initPID), "--all", "--wdns=/", "--",
		"env", "--ignore-environment", "--chdir=" + home, "HOME=" + home, "USER=" + user, "LOGNAME=" + user, "PATH=" + path, "LANG=C.UTF-8",
		"/usr/sbin/runuser", "--user=" + user, "--"}
	return run(ctx, "run on "+m.Name, append(in, argv...)...)
}

// Network runs a command of this host, such as nft, in the machine's network.
func (m *Machine) Network(ctx context.Context, argv ...string) error {
	if m.initPID == 0 {
		return fmt.Errorf("run %s in the network of %s: %w", argv[0], m.Name, ErrOff)
	}
	_, err := run(ctx, argv[0]+" in the network of "+m.Name, append([]string{"nsenter", "--target", strconv.Itoa(m.initPID), "--net", "--"}, argv...)...)
	return err
}

// Shell returns a command line with which root on this host opens a shell in the machine. The shell
// starts in the machine's /root; with --wd it would start in this host's.
func (m *Machine) Shell() []string {
	return []string{"nsenter", "--target", strconv.Itoa(m.initPID), "--all", "--wdns=/root", "--", "/bin/bash", "--login"}
}

// PowerOff shuts the machine down cleanly and waits until it is off.
func (m *Machine) PowerOff(ctx context.Context) error {
	if m.initPID == 0 {
		return nil
	}
	if out, err := m.Run(ctx, "root", "systemctl", "poweroff", "--no-block"); err != nil {
		return fmt.Errorf("power off %s: %w: %s", m.Name, err, out)
	}
	if err := m.waitExit(ctx); err != nil {
		return fmt.Errorf("power off: %w", err)
	}
	return nil
}

// PowerCut kills all processes of the machine at once and waits until they are gone. Unsynced
// writes survive, because the machine shares this host's kernel.
func (m *Machine) PowerCut(ctx context.Context) error {
	if m.initPID == 0 {
		return nil
	}
	if process, err := os.FindProcess(m.initPID); err == nil {
		_ = process.Kill() // fails only if it has already exited
	}
	if err := m.waitExit(ctx); err != nil {
		return fmt.Errorf("cut the power: %w", err)
	}
	return nil
}

// waitExit waits until the machine's processes have exited.
func (m *Machine) waitExit(ctx context.Context) error {
	if m.exited == nil {
		return nil
	}
	select {
	case <-m.exited:
	case <-ctx.Done():
		return fmt.Errorf("wait for the end of %s: %w", m.Name, ctx.Err())
	}
	m.initPID, m.exited = 0, nil
	return nil
}

// Wait retries a command in the machine, as root, until it succeeds or ctx ends.
func (m *Machine) Wait(ctx context.Context, what string, argv ...string) error {
	return waitUntil(ctx, what+" on "+m.Name, func() error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		_, err := m.Run(ctx, "root", argv...)
		return err
	})
}
