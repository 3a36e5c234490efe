package backup

import (
	"context"
	"path/filepath"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The interrupted node may be only frozen. After the thaw, its pgBackRest writes more files.
func TestBackupDoesNotReuseAnInterruptedOne(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.5.146")
	directories := func() []string {
		all, err := filepath.Glob(r.Database.Path + "/backup/understudy/*F")
		must(t, err)
		return all
	}
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	_ = r.Database.Backup(ctx, true, "b", nil, func(string) { interrupt() }) // it may have ended by then
	interrupted := directories()

	must(t, r.Database.Backup(t.Context(), true, "a", nil, func(string) {}))
	if now := directories(); len(interrupted) != 1 || slices.Equal(now, interrupted) {
		t.Errorf("the interrupted backup was in %q, and now there are %q", interrupted, now)
	}
}
