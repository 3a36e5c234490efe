package pgrepl_test

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// newCloneTarget returns a primary, and a stopped and complete copy of it. clone repeats the clone,
// and reports whether it began to copy.
func newCloneTarget(t *testing.T) (a, b *node, clone func() (copied bool, err error)) {
	t.Helper()
	a, b = newClonePair(t)
	must(t, os.RemoveAll(b.Instance.DataDir))
	clone = func() (copied bool, err error) {
		waitFor(t, "the slot is free", func() bool {
			return a.query(t, "select active::text from pg_replication_slots where slot_name = 'understudy_1_node_b'") == "false"
		})
		err = b.Copier.Clone(ctxOf(t), a.upstream(), func(string) { copied = true })
		return copied, err
	}
	_, err := clone()
	must(t, err)
	return a, b, clone
}

// A clone that cannot succeed here leaves the data directory as it is, and no copy behind.
func TestCloneChecksBeforeItSwaps(t *testing.T) {
	t.Parallel()
	a, b, clone := newCloneTarget(t)
	dir := b.Instance.DataDir
	wantRefusal := func(want string, wantCopied bool) {
		t.Helper()
		copied, err := clone()
		if err == nil || !strings.Contains(err.Error(), want) || copied != wantCopied {
			t.Errorf("%s: got %v; copied: %v", want, err, copied)
		}
		if left := append(glob(t, b, ".old-*"), glob(t, b, ".clone")...); len(left) > 0 || !b.Data.Complete() {
			t.Errorf("%s: complete: %v; left: %v", want, b.Data.Complete(), left)
		}
	}
	conf, err := os.ReadFile(b.ConfigFile)
	must(t, err)
	for want, text := range map[string]string{
		"include_dir":    strings.ReplaceAll(string(conf), "include_dir = 'conf.d'", ""),
		"work_mem":       string(conf) + "\nwork_mem = much\n",
		"data_directory": string(conf) + "\ndata_directory = '" + a.Instance.DataDir + "'\n",
	} {
		must(t, os.WriteFile(b.ConfigFile, []byte(text), 0o644))
		wantRefusal(want, false)
	}
	must(t, os.WriteFile(b.ConfigFile, conf, 0o644))

	if os.Geteuid() == 0 {
		must(t, syscall.Mount(dir, dir, "", syscall.MS_BIND, ""))
		t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
		wantRefusal("mount point", false)
		must(t, syscall.Unmount(dir, syscall.MNT_DETACH))
	}

	const invalid = "lc_monetary = 'not installed'\n"
	must(t, os.WriteFile(filepath.Join(a.Instance.DataDir, "postgresql.auto.conf"), []byte(invalid), 0o600))
	wantRefusal("lc_monetary", true)

	// The clone itself mends these: the source overrides one of our settings, the directory that it
	// replaces has an invalid one, and conf.d is gone.
	must(t, os.WriteFile(filepath.Join(a.Instance.DataDir, "postgresql.auto.conf"), []byte("restart_after_crash = on\n"), 0o600))
	must(t, os.WriteFile(filepath.Join(dir, "postgresql.auto.conf"), []byte(invalid), 0o600))
	must(t, os.RemoveAll(filepath.Join(filepath.Dir(b.ConfigFile), "conf.d")))
	_, err = clone()
	must(t, err)
	b.boot(t)
	b.waitStreaming(t)
}

// Clones that fail after their swap do not pile up, and do not displace the former directory.
func TestUnfinishedClonesAreNotKept(t *testing.T) {
	t.Parallel()
	_, b, clone := newCloneTarget(t)
	b.boot(t)
	b.Stop(t)
	must(t, os.Remove(b.Instance.DataDir+".complete")) // a server has run on it, so it is kept anyway
	must(t, os.WriteFile(filepath.Join(b.Instance.DataDir, "former"), nil, 0o644))
	obstacle := b.Instance.DataDir + ".rewinding"
	must(t, os.MkdirAll(filepath.Join(obstacle, "cannot be removed"), 0o755))
	for range 2 {
		if copied, err := clone(); err == nil || !copied {
			t.Fatalf("got %v; copied: %v", err, copied)
		}
	}
	must(t, os.RemoveAll(obstacle))
	_, err := clone()
	must(t, err)
	if old := glob(t, b, ".old-*"); len(old) != 1 || len(glob(t, b, ".old-*/former")) != 1 {
		t.Errorf("want only the former directory, got %v", old)
	}
}

// An old directory that cannot be deleted does not fail a clone, and does not save the later ones
// from deletion. The node would otherwise clone until its disk is full.
func TestCloneOutlivesAnUndeletableDirectory(t *testing.T) {
	t.Parallel()
	_, b, clone := newCloneTarget(t)
	stuck := b.Instance.DataDir + ".old-20000101T000000.000"
	must(t, os.MkdirAll(filepath.Join(stuck, "saved by root"), 0o755))
	must(t, os.Chmod(stuck, 0o555))
	t.Cleanup(func() { _ = os.Chmod(stuck, 0o755) })
	for i := range 3 {
		if _, err := clone(); err != nil {
			t.Errorf("clone %d: %v", i+1, err)
		}
	}
	if old := glob(t, b, ".old-*"); len(old) != 3 || !b.Data.Complete() {
		t.Errorf("want that directory and the two newest, got %v; complete: %v", old, b.Data.Complete())
	}
}
