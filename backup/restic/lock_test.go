package restic

import (
	"errors"
	"os/exec"
	"strings"
	"testing"
)

// The lock of a killed restic looks like that of a running one on another host with the same name.
func TestAFreshLockStaysWhateverHostItNames(t *testing.T) {
	r := &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, r.Init(t.Context()))
	other := exec.Command(Program, "backup", "--stdin", "--no-cache", "--repo="+r.Location)
	other.Env = []string{"RESTIC_PASSWORD=" + r.Key, "TMPDIR=" + r.CacheDir}
	input, err := other.StdinPipe()
	must(t, err)
	must(t, other.Start())
	_, err = input.Write(make([]byte, 2<<20)) // more than a pipe holds, so restic has its lock
	must(t, errors.Join(err, other.Process.Kill()))
	_ = other.Wait() // it reports the signal

	if err := r.Delete(t.Context(), func(string) {}, "abcdef01"); !IsLocked(err) || !strings.Contains(err.Error(), "do not remove") {
		t.Errorf("got %v, want an error that names the lock, and advises to wait", err)
	}
}

func TestAnOldLockIsNotFresh(t *testing.T) {
	for age, want := range map[string]bool{"5.85s": true, "29m59s": true, "-1m2s": true, "30m0.1s": false, "26h3m1s": false,
		"-8760h0m0s": false} {
		err := errors.New("repository is already locked by PID 7 on vm by postgres (UID 101, GID 104); " +
			"lock was created at 2026-12-24 17:00:00 (" + age + " ago); storage ID 5c819bb0")
		if got := isFreshLock(err); got != want {
			t.Errorf("%s: fresh is %v", age, got)
		}
	}
}
