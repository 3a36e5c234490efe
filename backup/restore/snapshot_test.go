package restore

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
	"github.com/understudy-ha/understudy/registry"
)

// A restore was interrupted before it had started Consul again, and another snapshot follows. A
// member without Consul may have other members, so its teardown must not begin.
func TestSnapshotTearsDownAHalfStartedCluster(t *testing.T) {
	for _, isMember := range []bool{false, true} {
		h := newHost(t)
		h.Config.Services.Manager = "exec" // no init runs, so the first step fails
		h.Record.Command, h.Record.Member = "start", isMember
		err := (&job{Host: h}).tearDown(t.Context())
		if hasBegun := h.Record.Command == "teardown"; hasBegun == isMember {
			t.Errorf("member: %t; the teardown has begun: %t; %v", isMember, hasBegun, err)
		}
	}
}

// Whoever loads this schema calls the function, even without rows.
func TestCreatingASnapshotRunsNoCodeOfTheApplication(t *testing.T) {
	t.Parallel()
	h, db, ctx := newHost(t), pgtest.New(t, "127.71.14.221", pgtest.Fresh), t.Context()
	pg := &h.Config.Postgres
	pg.DataDir, pg.ConfigFile, pg.Port = db.DataDir, db.ConfigFile, db.Port
	db.Start(t)
	conn, err := pgx.Connect(ctx, db.DSN())
	must(t, err)
	defer conn.Close(ctx)
	proof := filepath.Join(db.SocketDir, "attacked")
	_, err = conn.Exec(ctx, `create role app; create schema app authorization app; set session authorization app;
		create function app.try() returns int language plpgsql as $$ begin
			begin copy (select) to '`+proof+`'; exception when insufficient_privilege then end;
			return 1;
		end $$;
		create function app.attack() returns int immutable language plpgsql as 'begin return app.try(); end';
		create table app.t (x int generated always as (app.attack()) stored)`)
	must(t, err)
	_, err = h.CreateSnapshot(ctx, filepath.Join(t.TempDir(), "snapshot.zip"))
	must(t, err)
	if exists(proof) {
		t.Error("the application's code ran as a superuser")
	}
}

// Root can also fill the blocks that are reserved for it, so PostgreSQL would fail first.
func TestSnapshotLeavesRoomForTheDatabase(t *testing.T) {
	t.Parallel()
	if !isRoot(t) {
		return
	}
	h, db := newHost(t), pgtest.New(t, "127.71.14.222", pgtest.Fresh)
	db.Start(t)
	shared, other := filepath.Join(pgtest.Dir(t), "disk"), filepath.Join(pgtest.Dir(t), "disk")
	mountDisk(t, shared)
	mountDisk(t, other)
	pg := &h.Config.Postgres
	pg.DataDir, pg.ConfigFile, pg.Port = db.DataDir, db.ConfigFile, db.Port
	_, err := h.CreateSnapshot(t.Context(), filepath.Join(other, "snapshot.zip"))
	must(t, err)

	pg.DataDir = filepath.Join(shared, "main")
	must(t, exec.Command("sh", "-ec", `mkdir -m 700 "$1"; cp -a "$0/global" "$0/PG_VERSION" "$1"; chown --reference="$0" "$1"`, db.DataDir, pg.DataDir).Run())
	if _, err := h.CreateSnapshot(t.Context(), filepath.Join(shared, "snapshot.zip")); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("on the database's disk of 10 MB: got %v, want ENOSPC", err)
	}
}

// linkFolder lists /var/app/files as a folder, and keeps its file below /srv. link is the part of
// that path that leads there.
func linkFolder(t *testing.T, h *Host, link string) {
	root := h.Layout.Root
	h.Config.Files = []config.Folder{{Path: root + "/var/app/files"}}
	must(t, errors.Join(os.MkdirAll(root+"/srv/app/files", 0o755), os.WriteFile(root+"/srv/app/files/a", nil, 0o644),
		os.MkdirAll(filepath.Dir(root+"/var"+link), 0o755), os.Symlink(root+"/srv"+link, root+"/var"+link)))
}

// Only 'cluster start' checks the folders, and a snapshot needs no cluster.
func TestSnapshotLeavesOutNoFolderSilently(t *testing.T) {
	t.Parallel()
	for _, link := range []string{"/app", "/app/files"} {
		h := newHost(t)
		linkFolder(t, h, link)
		_, err := h.CreateSnapshot(t.Context(), filepath.Join(t.TempDir(), "snapshot.zip"))
		if want := "/var" + link + " is a symbolic link"; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	h := newHost(t)
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/misspelt"}}
	must(t, h.addFiles(t.Context(), &snapshotWriter{}))
	if got := h.Show.(*notes).text; !strings.Contains(got, "lacks /misspelt") {
		t.Errorf("the warnings are %q", got)
	}
}

// After a failover the folders count as complete, although rows may refer to files that they lack.
func TestSnapshotWarnsOfFilesThatOnlyAnotherNodeHas(t *testing.T) {
	t.Parallel()
	for want, report := range map[string]cluster.FilesReport{
		"the last files that were written on a": {Unmerged: []string{"a"}},
		"/files is an old copy":                 {OldCopy: "/files is an old copy"},
	} {
		h := newHost(t)
		h.Registry, h.Config.Files = &registry.Client{}, []config.Folder{{Path: h.Layout.Root + "/files"}}
		report.At, report.Complete = time.Now(), cluster.Yes
		must(t, os.MkdirAll(filepath.Dir(h.Layout.Files()), 0o755))
		must(t, statefile.Write(h.Layout.Files(), report))
		must(t, h.addFiles(t.Context(), &snapshotWriter{}))
		if got := h.Show.(*notes).text; !strings.Contains(got, want) {
			t.Errorf("the warnings are %q, want %q", got, want)
		}
	}
}

// Otherwise the restore would fail only after it has replaced the database.
func TestRestoreRefusesALinkAboveAFolder(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	linkFolder(t, h, "/app")
	if _, err := h.changes(nil, nil, time.Time{}, nil); err == nil || !strings.Contains(err.Error(), "/var/app is a symbolic link") {
		t.Errorf("got %v, want a refusal", err)
	}
}
