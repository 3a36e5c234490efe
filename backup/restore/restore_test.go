package restore

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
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

// The restored server would get that parameter, so no restore may begin. Nothing else uses it.
func TestRefusedParameterBlocksOnlyARestore(t *testing.T) {
	h := newHost(t)
	h.Config.Postgres.Parameters = map[string]string{"wal_level": "replica"}
	stop := step{stepStop, func(context.Context) error { return errors.New("the restore has begun") }}
	if _, err := (&job{Host: h}).run(t.Context(), []step{stop}); err == nil || !strings.Contains(err.Error(), "correct postgres.parameters") {
		t.Errorf("got %v, want a refusal", err)
	}
	must(t, os.Mkdir(h.preparedDir(), 0o700))
	if must(t, h.Cancel(t.Context())); exists(h.preparedDir()) {
		t.Error("the cancellation has left the prepared database")
	}
}

// The restore could not rename it, and would find that out when it cannot be canceled.
func TestRestoreRefusesAMountPoint(t *testing.T) {
	h := newHost(t)
	h.Config.Postgres.DataDir = "/proc"
	stop := step{stepStop, func(context.Context) error { return errors.New("the restore has begun") }}
	if _, err := (&job{Host: h}).run(t.Context(), []step{stop}); err == nil || !strings.Contains(err.Error(), "is a mount point") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// On a host without a cluster, a restore fails after it has replaced the database. The operator
// tries another time, which fails early. "cluster start" must not get the mixed data.
func TestSecondRestoreCannotCancelTheFirst(t *testing.T) {
	h, from := newHost(t), &emptySource{}
	open := func(context.Context) (source, error) { return from, nil }
	pass, fail := func(context.Context) error { return nil }, func(context.Context) error { return syscall.EIO }
	run := func() {
		t.Helper()
		j := &job{Host: h, open: open}
		if _, err := j.run(t.Context(), append(j.prepare(), step{stepStop, pass}, step{stepDatabase, pass}, step{stepFiles, fail})); !errors.Is(err, syscall.EIO) {
			t.Fatalf("got %v", err)
		}
	}
	run()
	from.filesErr = syscall.EIO
	for range 2 {
		if run(); !h.IsStopped(t.Context()) || h.Cancel(t.Context()) == nil {
			t.Fatal("the host counts as unchanged")
		}
	}
}

// The restore of a snapshot fails between two clusters, and another snapshot fails early. Commands
// must still let the operator continue, although the host has half a cluster.
func TestSecondSnapshotRemembersTheTeardown(t *testing.T) {
	h, from := newHost(t), &emptySource{}
	for _, from.filesErr = range []error{nil, syscall.EIO} {
		j := &job{Host: h, Progress: Progress{Former: &node.Record{}}, open: func(context.Context) (source, error) { return from, nil }}
		_, err := j.run(t.Context(), append(j.prepare(), step{"tear down", func(context.Context) error { return syscall.EIO }}))
		if p, _ := h.Unfinished(); !errors.Is(err, syscall.EIO) || !p.IsTearingDown() {
			t.Fatalf("got %v, and the progress %+v", err, p)
		}
	}
}

// A daemon that was taken over can offer a link as the past of a listed path. systemd would follow
// that link when it opens the daemon's sandbox.
func TestAListedPathNeverBecomesALink(t *testing.T) {
	h := newHost(t)
	h.Config.Etc = []config.EtcPath{{Path: "/etc/app"}}
	must(t, os.MkdirAll(h.Layout.Root+"/etc/app", 0o755))
	link := cluster.FileVersion{File: cluster.File{Path: "/etc/app"}, Mode: fs.ModeSymlink | fs.ModePerm, Target: "/etc/cron.d"}
	changes, err := h.changes([]cluster.FileVersion{link}, nil, time.Time{}, nil)
	must(t, err)
	if len(changes.Write)+len(changes.Remove) > 0 {
		t.Errorf("the restore would make these changes: %+v", changes)
	}
}

func TestARevisionGivesNoFileTheSetuidBit(t *testing.T) {
	forged := cluster.ConfigFile{Name: "sh", Type: cluster.ConfigRegular, Owner: "root", Mode: uint32(fs.ModeSetuid | 0o755)}
	p := &past{Host: newHost(t)}
	if got := p.versionOf(cluster.ConfigSnapshot{Path: "/etc/app"}, forged).Mode; got != 0o755 {
		t.Errorf("the mode is %s", got)
	}
}

func TestCancelNamesTheCommandThatContinues(t *testing.T) {
	for want, p := range map[string]Progress{
		"'understudy restore --yes'":               {What: "2h", At: time.Now()},
		"'understudy snapshot restore --yes FILE'": {What: "2026-12-24T17:00:00Z"},
	} {
		j := &job{Host: newHost(t), Progress: p}
		j.Done = []string{stepStop}
		must(t, os.MkdirAll(j.Layout.Restore(), 0o700))
		must(t, j.save())
		if err := j.Cancel(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
