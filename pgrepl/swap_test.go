package pgrepl_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
)

// A server that starts outside its unit takes no lock. It must not end up in the old directory.
func TestNoServerRunsInASwappedOutDirectory(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newClonePair(t)
	dir := b.Instance.DataDir

	err := b.Copier.Clone(ctx, a.upstream(), func(line string) {
		if strings.HasPrefix(line, "copying") {
			b.boot(t)
		}
	})
	if left := append(glob(t, b, ".old-*"), glob(t, b, ".clone")...); !errors.Is(err, pgrepl.ErrRunning) || len(left) > 0 {
		t.Fatalf("a server started during the clone: %v; left: %v", err, left)
	}
	waitFor(t, "the slot is free", func() bool {
		return a.query(t, "select active::text from pg_replication_slots where slot_name = 'understudy_1_node_b'") == "false"
	})

	// A server enters its directory before it writes postmaster.pid, so a check can miss it.
	hide := func() (cwd string) {
		file := filepath.Join(dir, "postmaster.pid")
		text, err := os.ReadFile(file)
		must(t, errors.Join(err, os.Remove(file)))
		pid, _, _ := strings.Cut(string(text), "\n")
		return "/proc/" + pid + "/cwd"
	}
	cwd := hide()
	must(t, b.Copier.Clone(ctx, a.upstream(), nil))
	if in, err := os.Readlink(cwd); err == nil {
		t.Fatalf("after a clone, a server runs in %s", in)
	}

	b.Kill(t)
	b.boot(t)
	cwd = hide()
	must(t, b.Copier.Replace(ctx, glob(t, b, ".old-*")[0], dir+".before", func() error { return nil }))
	if in, err := os.Readlink(cwd); err == nil {
		t.Fatalf("after a restore, a server runs in %s", in)
	}
}
