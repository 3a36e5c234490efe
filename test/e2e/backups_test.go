package e2e

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

// backedUp is a cluster with a repository on a small disk of its own, and a client.
type backedUp struct {
	*testCluster
	*ledger
	repository string
}

const backupKey = "correct horse battery staple"

// TestBackups needs root, and belongs to "make e2e-backups". Each part starts where the last one
// ended.
func TestBackups(t *testing.T) {
	t.Parallel()
	repository := filepath.Join(scratch, "repository")
	if err := errors.Join(os.Mkdir(repository, 0o755), syscall.Mount("tmpfs", repository, "tmpfs", 0, "mode=755,size=2g")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = syscall.Unmount(repository, syscall.MNT_DETACH) })
	g := installHosts(t, "bk", "127.40.91.", 4)
	g.configureBackups(t, "repository: "+repository)
	b := backedUp{g, &ledger{g: g}, repository}
	expect(t, g.start(t, "node1"), 0)
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0)
	g.waitHealthy(t, "node1", 2)
	b.ledger.start(t)

	for _, part := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"the first backup", b.firstBackup},
		{"a node joins from the backup", b.joinFromBackup},
		{"ten failovers", b.tenFailovers},
		{"a table and a folder", b.extractParts},
		{"a full and a missing repository", b.loseRepository},
		{"a kill at each step of a restore", b.killRestore},
		{"a failover during a restore", b.failOverRestore},
		{"an undo", b.undoRestore},
		{"damaged backups", b.damage},
		{"a new cluster from the backup", b.newCluster},
	} {
		if !t.Run(part.name, part.run) {
			return
		}
	}
}

func stamp(at time.Time) string { return at.Format(time.RFC3339Nano) }

func (b backedUp) firstBackup(t *testing.T) {
	b.waitDoctor(t, "node1", "backups are configured, but not turned on")
	expect(t, b.command(t, "node1", "restore", "--at", "1s"), 1, "there is no repository")
	before := time.Now()
	r := b.must(t, "node1", "backup", "create")
	t.Log(r)
	expect(t, r, 0, "database, on node2", "files, on node2")
	expect(t, b.command(t, "node2", "backup", "list"), 0, "database, full", "can go back to")
	b.waitDoctor(t, "node1", "ok        the backups, if any, are recent")

	expect(t, b.command(t, "node1", "restore", "--yes", "--at", stamp(before)), 1, "there is no backup for that time: the earliest time is")
	expect(t, b.command(t, "node1", "restore", "--yes", "--at", stamp(time.Now().Add(time.Hour))), 2, "in the future")
	expect(t, b.command(t, "node1", "backup", "schedule", "--files", "often"), 2, "is not a schedule")
	b.writeKey(t, "node1", "another key, which is long enough")
	for _, args := range [][]string{{"backup", "create"}, {"backup", "list"}, {"restore", "--yes", "--at", "latest"}} {
		expect(t, b.command(t, "node1", args...), 1, "the key in backup.key_file does not open the repository")
	}
	b.writeKey(t, "node1", backupKey)
	b.checkCacheIsClosed(t)

	// Both tools compress, so look for what they would leave readable: headers, names and settings.
	for _, file := range b.stored(t, "") {
		text := string(valueOf(os.ReadFile(file))(t))
		if strings.Contains(file, "/database/") && !strings.HasPrefix(text, "Salted__") || strings.Contains(text, "entry") {
			t.Errorf("%s is not encrypted", file)
		}
	}
}

// checkCacheIsClosed makes restic copy a secret, as a database superuser could.
func (b backedUp) checkCacheIsClosed(t *testing.T) {
	layout := b.host(t, "node1").Layout
	link := filepath.Join(b.repository, "files/snapshots", strings.Repeat("a", 64))
	if err := os.Symlink(layout.OperatorToken(), link); err != nil {
		t.Fatal(err)
	}
	defer os.Remove(link)
	b.command(t, "node1", "backup", "list")
	token := strings.TrimSpace(string(valueOf(os.ReadFile(layout.OperatorToken()))(t)))
	if out, _ := exec.Command("runuser", "-u", "postgres", "--", "grep", "-rls", token, layout.Cache()).Output(); len(out) > 0 {
		t.Errorf("postgres can read the operator's token in %s", out)
	}
}

// stored returns the files below a directory of the repository.
func (b backedUp) stored(t *testing.T, dir string) (files []string) {
	if err := filepath.WalkDir(filepath.Join(b.repository, dir), func(file string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			files = append(files, file)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return files
}

func (b backedUp) joinFromBackup(t *testing.T) {
	token := b.token(t, "node1")
	b.joinUntilDaemons(t, "node3", token, "--from-backup")
	expect(t, b.join(t, "node3", token, "node1", "--from-backup"), 0)
	b.waitHealthy(t, "node1", 3)
	if label := valueOf(filepath.Glob(filepath.Join(b.dir, "node3/var/lib/postgresql/*/main/backup_label.old")))(t); len(label) != 1 ||
		!strings.Contains(string(valueOf(os.ReadFile(label[0]))(t)), "pgBackRest") {
		t.Error("node3 does not come from pgBackRest's backup")
	}
	b.checkNoClone(t, "node3")
}

func (b backedUp) checkNoClone(t *testing.T, node string) {
	if events := b.must(t, node, "cluster", "events").out; strings.Contains(events, node+" is cloned") {
		t.Errorf("%s was cloned:\n%s", node, events)
	}
}

// tenFailovers restores a time just before and a time just after each failover.
func (b backedUp) tenFailovers(t *testing.T) {
	b.must(t, "node1", "backup", "schedule", "--database", "@every 25s", "--files", "@every 12s", "--wal", "@every 4s")
	var times []time.Time
	for i := range 10 {
		before := b.waitHealthy(t, "node1", 3)
		if i < 2 {
			b.startDatabaseBackup(t, before.Active)
		}
		times = append(times, time.Now())
		switch i % 3 {
		case 0:
			b.mustDev(t, "kill", before.Active)
			b.waitFailover(t, before)
			b.waitForMore(t)
			b.mustDev(t, "start", before.Active)
		case 1:
			b.mustDev(t, "kill", before.Active, "postgres")
			b.waitFailover(t, before)
		default:
			b.must(t, "node1", "cluster", "set-active", before.Standbys()[0])
		}
		b.waitForMore(t)
		if i%3 == 0 {
			times = append(times, time.Now())
		}
	}
	b.waitHealthy(t, "node1", 3)
	b.must(t, "node1", "backup", "schedule", "--database", "@daily", "--files", "@hourly")
	eventually(t, "the interrupted backups were repeated", func() error {
		if run := b.backupState(t, "node1").Runs[backups.Database]; run.IsRequested() || run.IsRunning(time.Now()) || run.Error != "" {
			return fmt.Errorf("%+v", run)
		}
		return nil
	})
	expect(t, b.command(t, "node1", "backup", "drill"), 0, "of those tables equal the cluster's", "of them equal this node's")
	b.pause()
	if r := b.must(t, "node1", "backup", "verify"); strings.Contains(r.out, "lacks") {
		t.Error(r)
	}
	for i, at := range times {
		b.checkExtract(t, b.nodes[i%3].Name, at)
	}
	t.Logf("%d times restored from %d entries\n%s", len(times), len(b.journal()), b.must(t, "node1", "backup", "list").out)
}

// startDatabaseBackup returns while pgBackRest has a backup open on the primary.
func (b backedUp) startDatabaseBackup(t *testing.T, active string) {
	reg := valueOf(b.host(t, active).Registry())(t)
	defer reg.Close()
	valueOf(backup.Request(t.Context(), reg, backups.Database))(t)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if err := wait.Retry(ctx, 20*time.Millisecond, func() error {
		_, err := b.query(t, active, "select query from pg_stat_activity where application_name like 'pgBackRest%' and query like '%pg_backup_start%'")
		return err
	}); err != nil {
		t.Fatalf("no backup has begun: %v", err)
	}
}

// checkExtract restores a time into a directory, and compares it with the journal.
func (b backedUp) checkExtract(t *testing.T, node string, at time.Time) {
	t.Helper()
	dir := filepath.Join(scratch, "extract")
	defer os.RemoveAll(dir)
	b.must(t, node, "restore", "--at", stamp(at), "--to", dir)
	query := exec.Command("runuser", "-u", "postgres", "--", b.host(t, node).Config.Postgres.BinDir+"/postgres", "--single", "-D", dir+"/database", "postgres")
	query.Dir, query.Stdin = "/", strings.NewReader(entriesSQL+"\n")
	out, err := query.CombinedOutput()
	rows := regexp.MustCompile(`= "([\d ]*)"`).FindSubmatch(out)
	if err != nil || rows == nil {
		t.Fatalf("%v: %s", err, out)
	}
	if err := b.compare(at, backups.SilentAfter, string(rows[1]), filepath.Join(dir, "files", dev.NotesFiles)); err != nil {
		t.Error(err)
	}
}

func (b backedUp) extractParts(t *testing.T) {
	dir, folder := filepath.Join(scratch, "parts"), filepath.Join(dev.NotesFiles, "000")
	defer os.RemoveAll(dir)
	extract := func(args ...string) result {
		return b.command(t, "node2", append([]string{"restore", "--at", "latest", "--to", dir}, args...)...)
	}
	expect(t, extract("--table", "postgres:nothing"), 1, "no matching tables")
	expect(t, extract("--path", "/nowhere"), 1, "did not exist at that time")
	expect(t, extract("--table", "postgres:entries", "--path", folder), 0, "table.sql")
	if sql := string(valueOf(os.ReadFile(dir + "/table.sql"))(t)); !strings.Contains(sql, "COPY public.entries") || strings.Contains(sql, "notes") {
		t.Errorf("table.sql is not the one table:\n%s", sql)
	}
	if got := valueOf(os.ReadDir(filepath.Join(dir, "files", dev.NotesFiles)))(t); len(got) != 1 || hasText(filepath.Join(dir, "files", dev.NotesFiles, entryFile(30)), entryText(30)) != nil {
		t.Errorf("the files are not the one folder: %v", got)
	}
	expect(t, extract(), 1, "name a directory that does not exist yet")
}

// loseRepository fills the repository, and then hides it for longer than the slots keep WAL.
func (b backedUp) loseRepository(t *testing.T) {
	before := b.waitHealthy(t, "node1", 3)
	b.ledger.start(t)
	filler := filepath.Join(b.repository, "filler")
	var disk syscall.Statfs_t
	file := valueOf(os.Create(filler))(t)
	if err := errors.Join(syscall.Statfs(b.repository, &disk), syscall.Fallocate(int(file.Fd()), 0, 0, int64(disk.Bavail)*disk.Bsize), file.Close()); err != nil {
		t.Log(err) // the archiver has taken some of the space
		_, _ = io.Copy(valueOf(os.Create(filler))(t), rand.Reader)
	}
	b.waitCheck(t, "node2", 1, "WAL is not archived", "No space left on device")
	b.waitForMore(t)
	during := time.Now()
	expect(t, b.command(t, "node1", "restore", "--yes", "--at", stamp(during)), 1, "the archive has only the commits up to", "No data was changed")
	b.must(t, "node1", "restore", "--cancel")
	eventually(t, "an alert is raised", func() error {
		if events := b.must(t, "node1", "cluster", "events").out; !regexp.MustCompile(`alarm .*WAL is not archived`).MatchString(events) {
			return errors.New(events)
		}
		return nil
	})
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	b.checkExtract(t, "node1", during) // nothing was lost

	b.must(t, "node1", "postgres", "set", "wal_keep_size=32MB", "max_slot_wal_keep_size=64MB")
	// A copy that has begun would end on the new mount.
	b.waitUntilArchived(t, before.Active)
	if err := syscall.Mount("tmpfs", b.repository, "tmpfs", 0, "mode=777"); err != nil { // like a mount point without its disk
		t.Fatal(err)
	}
	expect(t, b.command(t, "node1", "backup", "create"), 1, "there is no repository", "check its mount")
	b.waitForSegment(t, before.Active)
	inGap := time.Now()
	for range 10 {
		b.waitForSegment(t, before.Active)
	}
	b.execute(t, before.Active, "checkpoint")
	b.waitForMore(t)
	if stray := b.stored(t, ""); len(stray) > 0 {
		t.Errorf("files were written to the empty mount point: %q", stray)
	}
	if err := syscall.Unmount(b.repository, syscall.MNT_DETACH); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a new backup follows the gap", func() error {
		if s := b.backupState(t, "node1"); s.Archive.Gap.IsZero() || s.Runs[backups.Database].Succeeded.Before(s.Archive.Gap) {
			return fmt.Errorf("%+v", s)
		}
		return nil
	})
	b.must(t, "node1", "postgres", "set", "wal_keep_size=", "max_slot_wal_keep_size=")
	expect(t, b.command(t, "node1", "restore", "--at", stamp(inGap), "--to", filepath.Join(scratch, "gap")), 1, "the archive lacks WAL segment")
	if after := b.waitHealthy(t, "node1", 3); after.Epoch != before.Epoch {
		t.Errorf("the repository has caused a failover to %s", after.Active)
	}
}

// waitForSegment ends a WAL segment, and waits until the standbys have it.
func (b backedUp) waitForSegment(t *testing.T, active string) {
	valueOf(b.query(t, active, "select pg_switch_wal()::text"))(t)
	valueOf(b.query(t, active, "select pg_logical_emit_message(true, 'test', '')::text"))(t)
	eventually(t, "the standbys have it", func() error {
		_, err := b.query(t, active, "select 'ok' from pg_stat_replication having bool_and(pg_current_wal_lsn() - flush_lsn < 1e6)")
		return err
	})
}

// waitUntilArchived ends the current segment, and waits until the archiver has copied it.
func (b backedUp) waitUntilArchived(t *testing.T, active string) {
	end := valueOf(wal.ParseLSN(valueOf(b.query(t, active, "select pg_switch_wal()::text"))(t)))(t)
	eventually(t, "the segment is archived", func() error {
		if archive := b.backupState(t, active).Archive; archive.End.LSN < end {
			return fmt.Errorf("%+v", archive)
		}
		return nil
	})
}

// damage changes one byte in the newest backup of the database, and in each pack of restic.
func (b backedUp) damage(t *testing.T) {
	epoch := b.statusOf(t, "node1").Epoch
	latest := valueOf(os.Readlink(filepath.Join(b.repository, "database/backup/understudy/latest")))(t)
	for _, c := range []struct{ dir, says string }{
		{"database/backup/understudy/" + latest + "/bundle", "the backups of the database are damaged"},
		{"files/data", "the backups of files are damaged"},
	} {
		files := b.stored(t, c.dir)
		flip := func() {
			for _, file := range files {
				data := valueOf(os.ReadFile(file))(t)
				if data[len(data)/3] ^= 1; os.WriteFile(file, data, 0) != nil {
					t.Fatal("cannot write " + file)
				}
			}
		}
		flip()
		expect(t, b.command(t, "node1", "backup", "verify"), 1, c.says)
		if c.dir != "files/data" {
			expect(t, b.command(t, "node1", "restore", "--yes", "--at", "latest"), 1, "fetch backup "+latest, "No data was changed")
			b.must(t, "node1", "restore", "--cancel")
		} else {
			expect(t, b.command(t, "node1", "backup", "drill"), 1, "the restore drill failed")
			b.waitCheck(t, "node2", 1, "the last restore drill failed")
		}
		flip()
	}
	if after := b.waitHealthy(t, "node1", 3); after.Epoch != epoch {
		t.Errorf("a damaged backup has changed the cluster")
	}
	var list struct{ Database []backups.BaseBackup }
	if err := json.Unmarshal([]byte(b.must(t, "node1", "backup", "list", "--json").out), &list); err != nil {
		t.Fatal(err)
	}
	doomed := list.Database[1].ID
	expect(t, b.command(t, "node1", "backup", "delete", doomed), 2, "--yes")
	b.must(t, "node1", "backup", "delete", doomed, "--yes")
	if out := b.must(t, "node1", "backup", "list").out; strings.Contains(out, doomed) {
		t.Errorf("%s is still listed:\n%s", doomed, out)
	}
}

// newCluster restores on an empty host, as after the loss of all nodes.
func (b backedUp) newCluster(t *testing.T) {
	rows := valueOf(b.query(t, "node1", entriesSQL))(t)
	r := b.must(t, "node4", "restore", "--yes", "--at", "latest")
	expect(t, r, 0, "This is a consistent point", "understudy cluster start")
	expect(t, b.testCluster.start(t, "node4"), 0)
	if got := valueOf(b.query(t, "node4", entriesSQL))(t); got != rows {
		t.Errorf("node4 has the rows %s, want %s", got, rows)
	}
	sameFolders(t, b.filePath(t, "node4", ""), b.filePath(t, "node1", ""))

	expect(t, b.command(t, "node4", "backup", "create"), 1, "the repository belongs to cluster", "--take-over")
	b.must(t, "node4", "backup", "create", "--take-over")
	expect(t, b.command(t, "node1", "backup", "drill"), 1)
	b.waitCheck(t, "node1", 1, "has taken over the repository")
}
