package command

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

func currentUser(t *testing.T) Runner {
	t.Helper()
	u, err := user.Current()
	if err != nil {
		t.Fatal(err)
	}
	r, err := As(u.Username)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestLinesAreSplitAtCarriageReturns(t *testing.T) {
	var lines []string
	out, err := currentUser(t).Run(t.Context(), Op{Label: "print", Argv: []string{"/bin/sh", "-c", `cat; printf ' 1%%\r 50%%\r100%%\nlast' >&2`},
		In: strings.NewReader("input"), Line: func(l string) { lines = append(lines, l) }})
	if err != nil || out != "input" {
		t.Errorf("%q %v", out, err)
	}
	if want := []string{"1%", "50%", "100%", "last"}; !slices.Equal(lines, want) {
		t.Errorf("lines %q", lines)
	}
}

func TestErrorIncludesOutput(t *testing.T) {
	_, err := currentUser(t).Run(t.Context(), Op{Label: "try", Argv: []string{"/bin/sh", "-c", "echo no luck >&2; exit 3"}})
	if err == nil || err.Error() != "try: exit status 3: no luck" {
		t.Errorf("%v", err)
	}
}

// pg_basebackup starts a child process, which must end too.
func TestCancelEndsTheWholeGroup(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var child int
	_, err := currentUser(t).Run(ctx, Op{Label: "wait", Argv: []string{"/bin/sh", "-c", "sleep 1000 & echo $! >&2; wait"},
		Line: func(l string) { child, _ = strconv.Atoi(l); cancel() }})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
	deadline := time.Now().Add(10 * time.Second)
	for alive(child) {
		if time.Now().After(deadline) {
			t.Fatalf("child %d still runs", child)
		}
		time.Sleep(time.Millisecond)
	}
}

func alive(pid int) bool {
	text, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	return err == nil && !strings.Contains(string(text), ") Z ") && syscall.Kill(pid, 0) == nil
}

// In its caller's session, a program of PostgreSQL's user could type into root's terminal.
func TestProgramHasNoControllingTerminal(t *testing.T) {
	out, err := currentUser(t).Run(t.Context(), Op{Label: "stat", Argv: []string{"/bin/cat", "/proc/self/stat"}})
	if f := strings.Fields(out); err != nil || f[5] != f[0] || f[6] != "0" { // see proc_pid_stat(5)
		t.Errorf("it does not lead a session without a terminal: %q, %v", out, err)
	}
}

func TestUnknownUser(t *testing.T) {
	if _, err := As("no such user"); err == nil {
		t.Error("As accepted an unknown user")
	}
}

func TestOnlyRootCanSwitchUser(t *testing.T) {
	r := Runner{refused: errors.New("refused")}
	if _, err := r.Run(t.Context(), Op{Label: "run", Argv: []string{"/bin/true"}}); !errors.Is(err, r.refused) {
		t.Errorf("%v", err)
	}
	if err := r.Own("/tmp"); !errors.Is(err, r.refused) {
		t.Errorf("%v", err)
	}
}

func TestDoKeepsItsRightsAfterANestedCall(t *testing.T) {
	r := currentUser(t)
	if os.Geteuid() == 0 {
		r = Runner{UID: 65534, GID: 65534, cred: &syscall.Credential{Groups: []uint32{65533}}}
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	ids := func() string { return fmt.Sprint(threadIDs()) }
	before := ids()
	err := r.Do(func() error {
		outer := ids()
		err := r.Do(func() error { return nil })
		if got := ids(); got != outer || r.cred != nil && got != "{65534 65534 [65533]} <nil>" {
			t.Errorf("got %s after the nested call, and %s before", got, outer)
		}
		return err
	})
	if got := ids(); err != nil || got != before {
		t.Errorf("got %s and %v, want %s", got, err, before)
	}
}

// A link to /proc must not give PostgreSQL's user the rights that root has there.
func TestDoHasNoRightsInProc(t *testing.T) {
	r := currentUser(t)
	if os.Geteuid() == 0 {
		r = Runner{UID: 65534, GID: 65534, cred: &syscall.Credential{}}
	}
	_ = r.Do(func() error {
		if file, err := os.OpenFile("/proc/sys/kernel/domainname", os.O_WRONLY, 0); err == nil {
			t.Error("a setting of the kernel opens for writing")
			file.Close()
		}
		if _, err := os.Stat(fmt.Sprintf("/proc/%d/cwd/", os.Getppid())); err == nil && r.cred != nil {
			t.Error("the directories of root's processes are open")
		}
		return nil
	})
}

// backup-runner already is PostgreSQL's user, but has a capability to read every file. So has root.
func TestDoUsesNoCapability(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(secret, nil, 0o000); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	read := func() error { _, err := os.ReadFile(secret); return err }
	r, before := currentUser(t), read()
	err := r.Do(func() error {
		if _, err := r.ReadFile(secret); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("in a nested call: got %v, want a permission error", err)
		}
		return read()
	})
	if !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got %v, want a permission error", err)
	}
	if after := read(); (after == nil) != (before == nil) {
		t.Errorf("got %v afterwards, and %v before", after, before)
	}
}

func TestProgramReadsOnlyWhatIsReadable(t *testing.T) {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	for _, name := range []string{"folder", "secrets"} {
		err = errors.Join(err, os.MkdirAll(filepath.Join(dir, name, "d"), 0o755), os.WriteFile(filepath.Join(dir, name, "d/file"), nil, 0o644))
	}
	if err = errors.Join(err, os.Symlink("secrets", filepath.Join(dir, "link"))); err != nil {
		t.Fatal(err)
	}
	readable := []string{"/usr", dir + "/folder", dir + "/link", dir + "/link/d", dir + "/missing"}
	for file, want := range map[string]bool{"folder/d/file": true, "link/d/file": false, "secrets/d/file": false} {
		op := Op{Argv: []string{"/bin/cat", file}, Dir: dir, Readable: readable}
		if _, err := (Runner{}).Run(t.Context(), op); (err == nil) != want {
			t.Errorf("read %s: got %v, want success to be %v", file, err, want)
		}
		op.Readable = nil
		if _, err := (Runner{}).Run(t.Context(), op); err != nil {
			t.Errorf("the restriction outlasts its program: %v", err)
		}
	}
}

// Landlock treats a rename like a hard link. mv would hide the error by copying.
func TestARestrictedProgramMovesNothingBetweenDirectories(t *testing.T) {
	from := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(from, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := currentUser(t).Run(t.Context(), Op{Argv: []string{"/bin/ln", from, t.TempDir()}, Readable: []string{"/"}})
	if err == nil || !strings.Contains(err.Error(), "cross-device") {
		t.Errorf("got %v, want a refusal; does this kernel have Landlock?", err)
	}
}
