package lab

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// ErrNeedsRoot means that a user other than root tried to create a lab.
var ErrNeedsRoot = errors.New("a lab of whole machines needs root, for instance with sudo")

// bridge is the lab's switch. It is in the lab's network namespace, so its name and addresses
// cannot conflict with others.
const bridge = "ul-br"

// Lab is a set of namespaces with machines in it.
type Lab struct {
	Release Release // of the image

	image  string // layers, top first, in overlayfs syntax
	dir    string // the machines' disks
	prefix netip.Prefix
	free   []func() // cleanups for Close

	keeper   *exec.Cmd
	stdin    io.Closer // closing it ends the keeper and all processes of the lab
	init     int       // PID of the process that holds the namespaces
	machines []*Machine
}

// New creates a lab without machines. gateway gives the bridge's address and the machines' network.
// ReleaseVariable selects their Debian. The error wraps ErrNeedsRoot for an ordinary user. The
// caller must call Close.
func New(ctx context.Context, gateway netip.Prefix, log *slog.Logger) (*Lab, error) {
	if os.Geteuid() != 0 {
		return nil, fmt.Errorf("create lab: %w", ErrNeedsRoot)
	}
	release, err := selectedRelease()
	if err != nil {
		return nil, fmt.Errorf("create lab: %w", err)
	}
	image, free, err := Image(ctx, release, log)
	if err != nil {
		return nil, fmt.Errorf("create lab: %w", err)
	}
	l := &Lab{Release: release, image: image, prefix: gateway, free: []func(){free}}
	if err := l.makeDir(ctx); err != nil {
		return nil, fmt.Errorf("create lab: %w", errors.Join(err, l.Close()))
	}
	if err := l.startKeeper(ctx); err != nil {
		return nil, fmt.Errorf("create lab: %w", errors.Join(err, l.Close()))
	}
	for _, argv := range [][]string{
		{"mount", "-t", "tmpfs", "tmpfs", "/run"},
		{"ip", "link", "set", "lo", "up"},
		// Without a MAC address of its own, the bridge borrows a machine's, and loses it in a power cut.
		{"ip", "link", "add", bridge, "address", "02:00:00:00:00:01", "type", "bridge"},
		{"ip", "address", "add", gateway.String(), "dev", bridge, "nodad"},
		{"ip", "link", "set", bridge, "up"},
	} {
		if _, err := run(ctx, strings.Join(argv, " "), l.inside(argv...)...); err != nil {
			return nil, fmt.Errorf("create lab: %w", errors.Join(err, l.Close()))
		}
	}
	return l, nil
}

// Dir returns a folder that is deleted with the lab. If this process is killed, the next lab
// deletes it.
func (l *Lab) Dir() string { return l.dir }

// diskPattern names the temporary folder that holds the disks of a lab.
const diskPattern = "understudy-lab-*"

// makeDir creates the folder for the disks, and deletes those of labs whose process was killed.
func (l *Lab) makeDir(ctx context.Context) error {
	done, err := lockFile(ctx, filepath.Join(Cache, "lock"))
	if err != nil {
		return err
	}
	defer done()
	ctx, cancel := context.WithTimeout(ctx, closeTimeout)
	defer cancel()
	if err := sweep(ctx, filepath.Join(os.TempDir(), diskPattern), 0); err != nil {
		return err
	}
	if l.dir, err = os.MkdirTemp("", diskPattern); err != nil {
		return err
	}
	free, err := markInUse(l.dir)
	if err != nil {
		return err
	}
	l.free = append(l.free, free)
	return nil
}

// startKeeper starts the process that holds the namespaces. The keeper reads a pipe from this
// process, and exits when the pipe closes for any reason. It is PID 1 of its namespace, so the
// kernel then kills all other processes there.
func (l *Lab) startKeeper(ctx context.Context) error {
	l.keeper = exec.Command("unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "cat")
	stdin, err := l.keeper.StdinPipe()
	if err != nil {
		return err
	}
	stdout, err := l.keeper.StdoutPipe()
	if err != nil {
		return err
	}
	l.keeper.Stderr = os.Stderr
	if err := l.keeper.Start(); err != nil {
		return err
	}
	l.stdin = stdin
	// An echo from the keeper proves that the namespaces exist.
	if _, err := io.WriteString(stdin, "there\n"); err != nil {
		return err
	}
	if _, err := bufio.NewReader(stdout).ReadString('\n'); err != nil {
		return fmt.Errorf("make namespaces: %w", err)
	}
	return waitUntil(ctx, "the namespaces exist", func() error {
		l.init, err = onlyChild(l.keeper.Process.Pid)
		return err
	})
}

// inside returns a command line that runs argv in the lab's namespaces.
func (l *Lab) inside(argv ...string) []string {
	return append([]string{"nsenter", "--target", strconv.Itoa(l.init), "--mount", "--net", "--pid", "--"}, argv...)
}

// onlyChild returns the single child of a process.
func onlyChild(pid int) (int, error) {
	p := strconv.Itoa(pid)
	text, err := os.ReadFile(filepath.Join("/proc", p, "task", p, "children"))
	if err != nil {
		return 0, err
	}
	children := strings.Fields(string(text))
	if len(children) != 1 {
		return 0, fmt.Errorf("process %d has %d children", pid, len(children))
	}
	return strconv.Atoi(children[0])
}

// closeTimeout limits Close.
const closeTimeout = 30 * time.Second

// Close cuts the power of all machines, and deletes them and the namespaces. It
// returns when no process and no control group of the lab is left.
func (l *Lab) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	var problems []error
	if l.stdin != nil {
		problems = append(problems, l.stdin.Close())
		// Only the keeper's exit matters, not its exit code.
		_ = l.keeper.Wait()
	}
	for _, m := range l.machines {
		problems = append(problems, m.waitExit(ctx), dropGroups(ctx, m.groups))
	}
	if l.dir != "" {
		problems = append(problems, os.RemoveAll(l.dir))
	}
	for _, free := range l.free {
		free()
	}
	if err := errors.Join(problems...); err != nil {
		return fmt.Errorf("close lab: %w", err)
	}
	return nil
}
