// Package command runs external programs as a system user.
package command

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/user"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Runner runs programs as one system user.
type Runner struct {
	UID, GID int                 // of that user
	cred     *syscall.Credential // nil if we already are that user
	refused  error               // why we cannot act as that user
}

// As returns a Runner for the named system user. If the process is neither root nor that user, the
// Runner's operations fail.
func As(name string) (Runner, error) {
	u, err := user.Lookup(name)
	if err != nil {
		return Runner{}, fmt.Errorf("look up system user: %w", err)
	}
	uid, err1 := strconv.Atoi(u.Uid)
	gid, err2 := strconv.Atoi(u.Gid)
	if err := errors.Join(err1, err2); err != nil {
		return Runner{}, fmt.Errorf("look up system user %s: %w", name, err)
	}
	r := Runner{UID: uid, GID: gid}
	switch os.Geteuid() {
	case uid:
		return r, nil
	case 0:
		r.cred = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid), Groups: groups(u)}
		return r, nil
	}
	r.refused = fmt.Errorf("this process is neither root nor %s", name)
	return r, nil
}

func groups(u *user.User) []uint32 {
	ids, err := u.GroupIds()
	if err != nil {
		return nil
	}
	var out []uint32
	for _, id := range ids {
		if n, err := strconv.ParseUint(id, 10, 32); err == nil {
			out = append(out, uint32(n))
		}
	}
	return out
}

// Own changes the owner of path to the Runner's user, if the process runs as a different one.
func (r Runner) Own(path string) error {
	if r.cred == nil {
		return r.refused
	}
	return os.Lchown(path, r.UID, r.GID)
}

// Do calls work with the rights of the Runner's user on files. That user controls PostgreSQL's
// directories, and could otherwise point root, or a process with a capability, at another file.
// work may call Do again, but must start no goroutine.
func (r Runner) Do(work func() error) error {
	runtime.LockOSThread() // the IDs and the capabilities belong to the thread
	defer runtime.UnlockOSThread()
	if r.cred == nil {
		return withoutCapabilities(work)
	}
	before, err := threadIDs()
	if err == nil {
		defer before.set()
		ids := effectiveIDs{uid: r.UID, gid: r.GID}
		for _, group := range r.cred.Groups {
			ids.groups = append(ids.groups, int(group))
		}
		err = ids.set()
	}
	if err != nil {
		return fmt.Errorf("act as user %d: %w", r.UID, err)
	}
	return work()
}

// withoutCapabilities calls work while the locked thread has no effective capability.
func withoutCapabilities(work func() error) error {
	before, err := threadCapabilities()
	if err != nil {
		return fmt.Errorf("read capabilities: %w", err)
	}
	none := before
	none[0].Effective, none[1].Effective = 0, 0
	if none != before { // most units forbid capset
		if err := none.set(); err != nil {
			return fmt.Errorf("drop capabilities: %w", err)
		}
		defer before.set()
	}
	return work()
}

// capabilities are those of one thread. Version 3 has two words.
type capabilities [2]unix.CapUserData

func threadCapabilities() (c capabilities, err error) {
	err = unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &c[0])
	return c, err
}

func (c capabilities) set() error {
	return unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &c[0])
}

// Write is Do for work that creates files. It fails if they would belong to another user.
func (r Runner) Write(work func() error) error {
	if r.refused != nil {
		return r.refused
	}
	return r.Do(work)
}

// effectiveIDs decide what a thread may do. The IDs for files alone would not suffice: /proc checks
// the effective user, and root's capabilities.
type effectiveIDs struct {
	uid, gid int
	groups   []int
}

func threadIDs() (ids effectiveIDs, err error) {
	ids.uid, ids.gid = unix.Geteuid(), unix.Getegid()
	ids.groups, err = unix.Getgroups()
	return ids, err
}

// set changes only the calling thread, which package syscall would not. The real and the saved user
// stay root, so the thread can change back. It has no capabilities while it is another user.
func (ids effectiveIDs) set() error {
	setID := func(call uintptr, id int) error {
		const unchanged = ^uintptr(0)
		if _, _, errno := unix.RawSyscall(call, unchanged, uintptr(id), unchanged); errno != 0 {
			return errno
		}
		return nil
	}
	return errors.Join(setID(unix.SYS_SETRESUID, 0), unix.Setgroups(ids.groups),
		setID(unix.SYS_SETRESGID, ids.gid), setID(unix.SYS_SETRESUID, ids.uid))
}

// ReadFile reads a regular file with the rights of the Runner's user.
func (r Runner) ReadFile(name string) (text []byte, err error) {
	err = r.Do(func() (err error) {
		text, err = ReadRegular(name)
		return err
	})
	return text, err
}

// OpenRegular opens an existing file, and fails unless it is a regular one. Use it for the files of
// another user, also within Do: a link to /dev/tty leads to this process's terminal, and a FIFO
// blocks. It also refuses a sealed memfd, which may hold a secret: a link to /proc/self/fd leads to
// it. openat2 could refuse all such links, but RestrictSUIDSGID= in our units disables that call.
func OpenRegular(name string, flag int) (*os.File, error) {
	f, err := os.OpenFile(name, flag|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err == nil && (!info.Mode().IsRegular() || isSealed(f)) {
		err = &os.PathError{Op: "open", Path: name, Err: errors.New("not a regular file")}
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// isSealed reports whether f is a memfd that is sealed against writes.
func isSealed(f *os.File) bool {
	seals, err := unix.FcntlInt(f.Fd(), unix.F_GET_SEALS, 0)
	return err == nil && seals&unix.F_SEAL_WRITE != 0
}

// ReadRegular is os.ReadFile with the checks of OpenRegular.
func ReadRegular(name string) ([]byte, error) {
	f, err := OpenRegular(name, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var text bytes.Buffer
	if info, err := f.Stat(); err == nil {
		text.Grow(int(min(info.Size(), 1<<30)) + bytes.MinRead) // it may be a WAL segment
	}
	_, err = text.ReadFrom(f)
	return text.Bytes(), err
}

// Attr returns the attributes for starting a program as this user. The program gets its own
// session, so it cannot reach the caller's terminal. It is killed when the thread that started it
// exits.
func (r Runner) Attr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL, Credential: r.cred}
}

// ForbidCoreDumps keeps this process, and the programs that it starts, from dumping core. Call it
// before you read a secret: PostgreSQL's user can signal the processes that run as that user, and
// raise their soft limits.
func ForbidCoreDumps() error {
	// The limit is inherited. The flag ends at exec, but also holds if a program collects the dumps.
	if err := errors.Join(unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}), unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0)); err != nil {
		return fmt.Errorf("forbid core dumps: %w", err)
	}
	return nil
}

// Op is one program to run.
type Op struct {
	Label string            // what it does, for errors: "clone the data directory"
	Argv  []string          // program with its path, and arguments
	Env   []string          // added to a minimal environment with LC_ALL=C
	Dir   string            // empty means /
	In    io.Reader         // nil means /dev/null
	Line  func(line string) // called for each line of stderr; may be nil
	Out   io.Writer         // receives stdout; if nil, Run returns it

	Noise *regexp.Regexp // matches the lines of stderr that an Error leaves out; may be nil
	Stop  syscall.Signal // asks it to exit; zero means SIGTERM

	Background   bool      // it gets the processor only when no other program wants it
	Capabilities []uintptr // it gets those that this process has, and no others

	// If Readable is not nil, the program can read only these files and directories. That needs a
	// kernel with Landlock. The paths must be clean and absolute. A link allows nothing, and
	// neither does a directory with a link in its path. Such a program also cannot rename or link
	// a file into another directory.
	Readable []string
	// If Writable is not nil, the program can write, create and remove files only below these
	// directories. That needs Landlock too. Only the parents of a directory may be links. Readable
	// need not repeat these directories.
	Writable []string
}

// stopGrace is how long a program has to exit after Op.Stop.
const stopGrace = 3 * time.Second

// Error describes a program that failed.
type Error struct {
	Label  string
	Output string // the end of stderr
	Err    error
}

func (e *Error) Error() string {
	msg := e.Label + ": " + e.Err.Error()
	if e.Output != "" {
		msg += ": " + e.Output
	}
	return msg
}

func (e *Error) Unwrap() error { return e.Err }

// Run runs the program and returns its standard output. If the context ends first, the process
// group gets op.Stop and later SIGKILL, and the error wraps the context's error. The program also
// dies with this process.
func (r Runner) Run(ctx context.Context, op Op) (string, error) {
	type result struct {
		out string
		err error
	}
	done := make(chan result, 1)
	go func() {
		// The kernel sends the parent-death signal when the starting thread exits, so keep that
		// thread until the program has ended.
		runtime.LockOSThread()
		if op.Readable == nil && op.Writable == nil { // a restricted thread must end with this goroutine
			defer runtime.UnlockOSThread()
		}
		out, err := r.run(ctx, op)
		done <- result{out, err}
	}()
	got := <-done
	return got.out, got.err
}

func (r Runner) run(ctx context.Context, op Op) (string, error) {
	if err := cmp.Or(r.refused, ctx.Err()); err != nil {
		return "", &Error{Label: op.Label, Err: err}
	}
	var out bytes.Buffer
	tail := &tail{line: op.Line, noise: op.Noise}
	cmd := exec.Command(op.Argv[0], op.Argv[1:]...)
	cmd.Dir, cmd.Stdin = cmp.Or(op.Dir, "/"), op.In
	cmd.Env = append([]string{"PATH=/usr/bin:/bin", "LC_ALL=C"}, op.Env...)
	cmd.Stdout, cmd.Stderr = &out, tail
	if op.Out != nil {
		cmd.Stdout = op.Out
	}
	cmd.SysProcAttr = r.Attr()
	cmd.SysProcAttr.AmbientCaps = permitted(op.Capabilities)
	_ = unix.Prctl(unix.PR_CAP_AMBIENT, unix.PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) // of this thread, which forks
	if err := r.confine(ctx, op); err != nil {
		return "", &Error{Label: op.Label, Err: fmt.Errorf("restrict its access to files: %w", err)}
	}
	cmd.WaitDelay = stopGrace
	if err := cmd.Start(); err != nil {
		return "", &Error{Label: op.Label, Err: err}
	}
	if op.Background {
		_ = syscall.Setpriority(syscall.PRIO_PGRP, cmd.Process.Pid, 19) // only a courtesy
	}
	ended := make(chan struct{})
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		select {
		case <-ended:
			return
		case <-ctx.Done():
		}
		syscall.Kill(-cmd.Process.Pid, cmp.Or(op.Stop, syscall.SIGTERM))
		select {
		case <-ended:
		case <-time.After(stopGrace):
		}
		syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
	}()
	err := cmd.Wait()
	close(ended)
	<-stopped
	tail.flush()
	if ctx.Err() != nil && err != nil {
		err = fmt.Errorf("%w (%w)", ctx.Err(), err)
	}
	if err != nil {
		return out.String(), &Error{Label: op.Label, Output: tail.String(), Err: err}
	}
	return out.String(), nil
}

// permitted returns those of the capabilities that this process has.
func permitted(wanted []uintptr) (caps []uintptr) {
	data, err := threadCapabilities()
	if err != nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(wanted), func(c uintptr) bool { return data[c/32].Permitted&(1<<(c%32)) == 0 })
}

// HasCapability reports whether this process can give a capability to a program.
func HasCapability(c uintptr) bool { return len(permitted([]uintptr{c})) > 0 }

// Lines returns a writer that calls do for each line that is not empty.
func Lines(do func(line string)) io.Writer { return &tail{line: do} }

// tail splits its input at line feeds and carriage returns. It passes each line on and keeps the
// last few.
type tail struct {
	line    func(string)
	noise   *regexp.Regexp // lines that it does not keep
	partial []byte
	last    []string
}

const keptLines = 6

func (t *tail) Write(p []byte) (int, error) {
	for _, c := range p {
		if c == '\n' || c == '\r' {
			t.flush()
			continue
		}
		t.partial = append(t.partial, c)
	}
	return len(p), nil
}

func (t *tail) flush() {
	text := strings.TrimSpace(string(t.partial))
	t.partial = t.partial[:0]
	if text == "" {
		return
	}
	if t.noise == nil || !t.noise.MatchString(text) {
		t.last = append(t.last, text)
	}
	if len(t.last) > keptLines {
		t.last = t.last[1:]
	}
	if t.line != nil {
		t.line(text)
	}
}

func (t *tail) String() string { return strings.Join(t.last, "; ") }
