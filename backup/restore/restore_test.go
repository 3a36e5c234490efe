package restore

import (
	"context"
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
)

// emptySource restores an empty directory as the database, and no files.
type emptySource struct {
	Snapshot
	filesErr error
	prepared int
}

func (s *emptySource) database(_ context.Context, _ *pgrepl.Server, dir string, _ wal.Timeline) error {
	s.prepared++
	return os.MkdirAll(dir, 0o700)
}

func (s *emptySource) files(context.Context) ([]cluster.FileVersion, error) { return nil, s.filesErr }

// The disk is full, and the operator deletes the prepared database to make room.
func TestDeletedDatabaseIsPreparedAgain(t *testing.T) {
	h, from := newHost(t), &emptySource{filesErr: syscall.ENOSPC}
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	errKilled := errors.New("killed")
	run := func(replace func(context.Context) error, want error, prepared int) {
		t.Helper()
		_, err := j.run(t.Context(), append(j.prepare(), step{stepDatabase, replace}))
		if !errors.Is(err, want) || from.prepared != prepared {
			t.Fatalf("got %v after %d preparations, want %v after %d", err, from.prepared, want, prepared)
		}
	}
	run(nil, syscall.ENOSPC, 1)
	run(nil, syscall.ENOSPC, 1)
	from.filesErr = nil
	must(t, os.RemoveAll(h.preparedDir()))
	run(func(context.Context) error {
		return errors.Join(os.Mkdir(j.kept().Database, 0o700), os.Rename(h.preparedDir(), h.Config.Postgres.DataDir), errKilled)
	}, errKilled, 2)
	run(func(context.Context) error { return nil }, nil, 2) // now it is missing because it is in place
}
