package backup

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/ignores"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
)

// The operator adds a folder and a path under config:, and does not restart backup-runner.
func TestBackupHasPathsThatWereAddedLater(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.16"), t.Context()
	layout := n.host.Layout
	added := []cluster.FilePath{"/uploads/file", "/etc/app/secret"}
	for file, text := range map[string]string{
		layout.Root + string(added[0]): "",
		layout.Root + string(added[1]): "",
		layout.Config:                  "files: [{path: /uploads}]\nconfig: [{path: /etc/app}]\n",
	} {
		must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)))
	}
	must(t, os.MkdirAll(layout.Run, 0o755))
	must(t, statefile.Write(layout.Files(), cluster.FilesReport{Complete: cluster.Yes, PID: os.Getpid(), At: time.Now().Add(time.Hour)}))
	n.task.view.Info = &n.host.Record.Info
	n.peers = api.NewClient(nil) // no handler-runner answers

	result, err := n.backUpFiles(ctx, n.repo, Contents{}, n.task)
	must(t, err)
	all := n.repo.mustList(t).Files
	saved, err := n.repo.Files.Files(ctx, all[len(all)-1].ID)
	must(t, err)
	for _, p := range added {
		if !slices.ContainsFunc(saved, func(f cluster.FileVersion) bool { return f.Path == p }) {
			t.Errorf("the backup lacks %s", p)
		}
	}
	regular, err := n.repo.Files.CountFiles(ctx, all[len(all)-1].ID)
	if must(t, err); result != cluster.Plural(regular, "file") {
		t.Errorf("the result is %q, but a drill would count %d files", result, regular)
	}
}

// addFolder gives the node the folder /uploads, and returns its directory.
func (n *activeNode) addFolder(t *testing.T) string {
	t.Helper()
	layout := n.host.Layout
	dir := layout.Root + "/uploads"
	must(t, errors.Join(os.MkdirAll(dir, 0o755), os.MkdirAll(filepath.Dir(layout.Config), 0o755), os.MkdirAll(layout.Run, 0o755)))
	repo := n.host.Config.Backup.Repository
	must(t, os.WriteFile(layout.Config, []byte("files: [{path: /uploads}]\nbackup: {repository: "+repo+", key_file: /key, keep_days: 14}\n"), 0o644))
	must(t, statefile.Write(layout.Files(), cluster.FilesReport{Complete: cluster.Yes, PID: os.Getpid(), At: time.Now().Add(time.Hour)}))
	n.task.view.Info = &n.host.Record.Info
	return dir
}

// The application can create a path that restic saves, but that a restore cannot unpack.
func TestBackupReportsAPathThatIsTooLongForARestore(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.116")
	must(t, os.MkdirAll(n.addFolder(t)+strings.Repeat("/"+strings.Repeat("d", 99), 39), 0o755))

	before := len(n.repo.mustList(t).Files)
	n.stalledAfter = func(backups.Task) time.Duration { return time.Minute }
	n.journal, n.host.Log = func(string, cluster.Epoch, string, any) {}, slog.New(slog.DiscardHandler)
	n.update(t, func(s *backups.State) { s.Claim(backups.Files, "a", n.task.view, time.Now()) })
	n.runTask(t.Context(), backups.Files, n.task.view, n.seen.Load().state.Runs[backups.Files])
	state, err := n.reg.Backups.Get(t.Context())
	must(t, err)
	if alarm := state.Report(true, time.Now()).Problem; !strings.Contains(alarm, `"/uploads/ddd`) || len(alarm) > 500 {
		t.Errorf("the alarm is %q", alarm)
	}
	if state.IsDue(backups.Files, nil, time.Now().Add(2*time.Minute)) {
		t.Error("the backup is repeated before its schedule")
	}
	if made := len(n.repo.mustList(t).Files) - before; made != 1 {
		t.Errorf("it has made %d backups, want 1", made)
	}
}

// Consul is lost with the hosts, so only the backup can tell what 'postgres set' had set.
func TestBackupHasTheSettingsOfTheCluster(t *testing.T) {
	t.Parallel()
	h := &node.Host{Layout: config.Paths(t.TempDir())}
	h.Config.Postgres.ConfigFile = filepath.Join(h.Layout.Root, "etc/postgresql/postgresql.conf")
	file := pgrepl.SharedFile(h.Config.Postgres.ConfigFile)
	must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte("timezone = 'Europe/Berlin'\n"), 0o644)))
	roots, err := RootsOf(h)
	must(t, err)
	saved, err := roots.WithHostConfig(h).Walk()
	if must(t, err); len(saved) != 1 || saved[0].Path != h.Layout.FilePath(file) {
		t.Errorf("the backup has %v, want %s", saved, file)
	}
	if got := slices.Concat(roots.Of(saved), roots.Outside(saved)); len(got) > 0 {
		t.Errorf("a restore would install %v, or warn of it", got)
	}
}

// Until file-sync restarts, a new folder is empty on a standby.
func TestNewFolderIsNotSyncedAtOnce(t *testing.T) {
	t.Parallel()
	r := &runner{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	must(t, os.MkdirAll(filepath.Dir(r.host.Layout.Config), 0o755))
	must(t, os.WriteFile(r.host.Layout.Config, []byte("files: [{path: /old}, {path: /new/, ignore: [a]}]"), 0o644))
	for want, synced := range map[bool]map[string][]string{false: {"/old": nil}, true: {"/old": nil, "/new": {"a"}}} {
		roots, err := r.observeRoots(t.Context(), cluster.FilesReport{Folders: synced})
		if must(t, err); roots.AreSynced() != want {
			t.Errorf("%+v: synced is %t", roots, !want)
		}
	}
}

// "certs rotate --offline" replaces a lost key, and does not restart backup-runner.
func TestRevisionsAreReadAfterTheNodeGetsANewKey(t *testing.T) {
	t.Parallel()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "{}") }))
	defer server.Close()
	self := cluster.Node{Name: "a", Kind: cluster.Manager, Address: "127.0.0.1", Key: "lost",
		Ports: cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}}
	r := &runner{host: &node.Host{Layout: config.Paths(t.TempDir()), Record: node.Record{Node: self}},
		peers: api.NewMemberClient(self.Address, func(string) *tls.Config { return &tls.Config{InsecureSkipVerify: true} })}
	self.Key = cluster.KeyID(server.Certificate().RawSubjectPublicKeyInfo)
	r.seen.Store(&sight{view: cluster.View{Nodes: map[string]cluster.Node{"a": self}}})
	must(t, os.MkdirAll(filepath.Dir(r.host.Layout.Config), 0o755))
	must(t, os.WriteFile(r.host.Layout.Config, []byte("config: [{path: /etc/notes}]"), 0o644))
	_, err := r.observeRoots(t.Context(), cluster.FilesReport{})
	must(t, err)
}

// mountHung mounts a file system that never answers. If its user enters it, that call hangs until
// the server is closed. Other users are refused.
func mountHung(t *testing.T, dir string, user int) (server *os.File) {
	t.Helper()
	server, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	must(t, err)
	t.Cleanup(func() { server.Close() })
	options := fmt.Sprintf("fd=%d,rootmode=40000,user_id=%d,group_id=0", server.Fd(), user)
	must(t, errors.Join(os.MkdirAll(dir, 0o755), unix.Mount("hung", dir, "fuse", 0, options)))
	t.Cleanup(func() { must(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	return server
}

// backup-runner lists the folders itself, so it cannot end that wait by killing a program.
func TestTaskOnAHungFolderFails(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.235")
	server := mountHung(t, n.addFolder(t), 0)
	n.stalledAfter = func(backups.Task) time.Duration { return 10 * time.Second } // it must reach the folder
	n.journal = func(string, cluster.Epoch, string, any) {}
	n.update(t, func(s *backups.State) { s.Claim(backups.Files, "a", n.task.view, time.Now()) })
	var running sync.WaitGroup
	defer running.Wait()
	defer server.Close()
	running.Go(func() { n.runTask(t.Context(), backups.Files, n.task.view, n.seen.Load().state.Runs[backups.Files]) })

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var run backups.Run
	_ = wait.Until(ctx, tick/10, func() (bool, error) { // run shows a timeout
		if state, err := n.reg.Backups.Get(ctx); err == nil {
			run = state.Runs[backups.Files]
		}
		return run.Error != "", nil
	})
	if run.IsRunning(time.Now()) || !strings.Contains(run.Error, "still waits") {
		t.Errorf("the run is %+v", run)
	}
}

// Even root cannot stat another user's FUSE mount.
func TestWalkDoesNotLookAtAnIgnoredMount(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	mountHung(t, dir+"/uploads/share", 1234)
	patterns, err := ignores.Parse(dir, []string{"/share"})
	must(t, err)
	files, err := Roots{dir, map[cluster.FilePath]*ignores.Patterns{"/uploads": &patterns}}.Walk()
	if must(t, err); len(files) != 1 {
		t.Errorf("Walk lists %v", files)
	}
}

// The application's user swaps a directory with a link, after Walk has seen the directory.
func TestWalkListsNothingBehindALink(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	must(t, errors.Join(os.MkdirAll(dir+"/uploads/a", 0o755), os.MkdirAll(dir+"/closed/secret", 0o700), os.Symlink("../closed", dir+"/uploads/b")))
	var swapping sync.WaitGroup
	defer swapping.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	swapping.Go(func() {
		for ctx.Err() == nil {
			if err := unix.Renameat2(unix.AT_FDCWD, dir+"/uploads/a", unix.AT_FDCWD, dir+"/uploads/b", unix.RENAME_EXCHANGE); err != nil {
				t.Error(err)
				return
			}
		}
	})
	roots := Roots{dir, map[cluster.FilePath]*ignores.Patterns{"/uploads": nil}}
	for range 5000 {
		files, err := roots.Walk()
		must(t, err)
		for _, f := range files {
			if filepath.Base(string(f.Path)) == "secret" {
				t.Fatalf("Walk lists %s, which is outside the folder", f.Path)
			}
		}
	}
}
