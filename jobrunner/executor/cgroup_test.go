package executor

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/cluster/jobs"
)

// A container runtime leaves cgroups below that of the job.
func TestChildCgroupsAreRemoved(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot create a cgroup")
		return
	}
	mounts, err := procfs.GetMounts()
	mount := slices.IndexFunc(mounts, func(m *procfs.MountInfo) bool { return m.FSType == "cgroup2" })
	if mount < 0 {
		t.Fatalf("cgroup v2 is not mounted: %v", err)
	}
	parent, err := os.MkdirTemp(mounts[mount].MountPoint, "understudy-test-")
	if err != nil {
		t.Fatal(err)
	}
	removeAll := func() { _ = exec.Command("find", parent, "-depth", "-type", "d", "-delete").Run() }
	defer removeAll()
	e, o := start(t, "set -e; cd "+parent+"/attempt-*; mkdir -p a/b c; sleep 600 >/dev/null 2>&1 & echo $! >a/b/cgroup.procs", time.Minute, nil)
	e.cgroup = parent

	rescue := time.AfterFunc(10*time.Second, removeAll)
	r, output := finish(t, e, o)
	if !rescue.Stop() {
		t.Error("the attempt does not end by itself")
	}
	if left, _ := filepath.Glob(parent + "/attempt-*"); r.Result.Outcome != jobs.Success || len(left) > 0 {
		t.Errorf("%+v, %q; these cgroups are left: %v", r.Result, output, left)
	}
}
