package executor

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/wait"
)

// cgroup holds the processes of one attempt, also those that leave its process group, as timeout(1)
// does. The empty cgroup does nothing.
type cgroup string

// OwnCgroup returns the directory of this process's cgroup, if systemd has delegated it and the
// kernel can kill a cgroup. Otherwise it returns "".
func OwnCgroup() string {
	text, _ := os.ReadFile("/proc/self/cgroup")
	_, path, _ := strings.Cut(string(text), "0::")
	for _, mount := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		dir := mount + strings.TrimSpace(path)
		if _, err := os.Stat(dir + "/cgroup.kill"); err == nil && unix.Access(dir, unix.W_OK) == nil {
			return dir
		}
	}
	return ""
}

// startIn starts a command in a new cgroup below parent.
func startIn(parent string, cmd *exec.Cmd) (cgroup, error) {
	if parent == "" {
		return "", cmd.Start()
	}
	dir, err := os.MkdirTemp(parent, "attempt-")
	if err != nil {
		return "", err
	}
	f, err := os.Open(dir)
	if err != nil {
		return cgroup(dir), err
	}
	defer f.Close()
	cmd.SysProcAttr.UseCgroupFD, cmd.SysProcAttr.CgroupFD = true, int(f.Fd())
	return cgroup(dir), cmd.Start()
}

func (c cgroup) kill() {
	if c != "" {
		_ = os.WriteFile(string(c)+"/cgroup.kill", []byte("1"), 0) // the caller also kills the process group
	}
}

// remove returns when the last process is gone.
func (c cgroup) remove() {
	_ = wait.Until(context.Background(), 5*time.Millisecond, func() (bool, error) {
		c.kill()
		return c == "" || !errors.Is(removeTree(string(c)), syscall.EBUSY), nil
	})
}

// removeTree removes a cgroup, and first those that the job has created below it.
func removeTree(dir string) error {
	entries, _ := os.ReadDir(dir) // a child that stays makes dir busy
	for _, e := range entries {
		if e.IsDir() {
			_ = removeTree(dir + "/" + e.Name())
		}
	}
	return os.Remove(dir)
}
