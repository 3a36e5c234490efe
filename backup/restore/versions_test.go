package restore

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/filesync/versions"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// keeper offers the versions of the folder /data, as file-sync does.
type keeper struct {
	api.Files
	store  *versions.Store
	onList []func()
}

func (k keeper) Versions(cluster.FilePath) (list []cluster.FileVersion, err error) {
	for _, do := range k.onList {
		do()
	}
	kept, err := k.store.List(func(string) bool { return true })
	for _, v := range kept {
		file := cluster.File{Path: cluster.FilePath("/data/" + v.Name), Size: v.Size, Written: v.ModTime}
		list = append(list, cluster.FileVersion{File: file, Replaced: v.Kept.Add(-v.Delay), ID: cluster.FilePath(v.ID), Mode: v.Mode})
	}
	return list, err
}

func (k keeper) ReadVersion(v cluster.FileVersion) (io.ReadCloser, error) {
	return k.store.Read(string(v.ID))
}

// newBusyFile returns a restore to minute 2 of a file that was written in each of the minutes 0 to
// 4. The backup has the first content, and the standby c has versions of all but the last. It calls
// onList whenever it lists them.
func newBusyFile(t *testing.T, address string, onList ...func()) (*job, *versions.Store) {
	ctx, h, dir := t.Context(), newStandby(t, address), t.TempDir()
	store := &versions.Store{Dir: dir + "/versions", Trusted: dir}
	server := httptest.NewTLSServer(api.FilesHandler(keeper{store: store, onList: onList}))
	t.Cleanup(server.Close)
	h.Peers = api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	ports := cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}
	must(t, h.Registry.Store.AddNode(ctx, cluster.Node{Name: "c", Address: "127.0.0.1", Ports: ports, Kind: cluster.Manager}))

	folder, began := filepath.Join(h.Layout.Root, "data"), time.Now().Add(-time.Hour).Truncate(time.Second)
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	must(t, os.Mkdir(folder, 0o755))
	root, err := tree.Open(folder)
	must(t, err)
	defer root.Close()
	for i, text := range []string{"0", "01", "012", "0123", "01234"} {
		written := began.Add(time.Duration(i) * time.Minute)
		if i > 0 {
			_, err := store.Keep(root, "log", versions.Replaced, written)
			must(t, err)
		}
		must(t, errors.Join(os.WriteFile(folder+"/log", []byte(text), 0o644), os.Chtimes(folder+"/log", written, written)))
		if i == 0 {
			must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c1", Node: "a", At: began.Add(time.Second)}, h.Layout.Root, []string{"data"}, func(string) {}))
		}
	}
	all, err := repo.List(ctx)
	must(t, err)
	return &job{Host: h, open: func(context.Context) (source, error) {
		return &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: began.Add(150 * time.Second), Before: all[0]},
			work: h.stage(), listed: map[cluster.FilePath][]cluster.FileVersion{}}, nil
	}}, store
}

// The standby prunes while the database is being restored, and the command is killed.
func TestRestoreKeepsAVersionThatIsPruned(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.6")
	steps := j.inCluster(true)
	index := func(name string) int { return slices.IndexFunc(steps, func(s step) bool { return s.name == name }) }
	errKilled := errors.New("killed")
	steps[index(stepPrepare)].do = func(context.Context) error { return errors.Join(errKilled, store.Prune(time.Time{}, 2)) }
	if _, err := j.run(t.Context(), steps); !errors.Is(err, errKilled) {
		t.Fatal(err)
	}

	saved, err := j.Unfinished()
	must(t, err)
	j.Progress = *saved
	steps[index(stepPrepare)].do = func(context.Context) error { return nil }
	kept, err := j.run(t.Context(), append(steps[:index(stepStop)], step{"choose again", j.prepareFiles}, step{stepFiles, j.replaceFiles}))
	must(t, err)
	if got, _ := os.ReadFile(j.Layout.Root + "/data/log"); string(got) != "012" || kept.InDoubt != "" {
		t.Errorf("the file holds %q, want 012; the list of files in doubt is %q", got, kept.InDoubt)
	}
}

// The application still runs in step 1. It renames a file after the restore has listed it.
func TestRestoreContinuesWhenALiveFileIsRenamed(t *testing.T) {
	t.Parallel()
	var mail string
	j, _ := newBusyFile(t, "127.71.14.30", func() { _ = os.Rename(mail, mail+".seen") })
	mail = j.Layout.Root + "/data/mail"
	written := time.Now().Add(-59 * time.Minute)
	must(t, errors.Join(os.WriteFile(mail, []byte("hello"), 0o644), os.Chtimes(mail, written, written)))

	stop := func(context.Context) error { return nil }
	_, err := j.run(t.Context(), []step{{stepFetch, j.prepareFiles}, {stepStop, stop},
		{"choose again", j.prepareFiles}, {stepFiles, j.replaceFiles}})
	must(t, err)
	if got, _ := os.ReadFile(mail + ".seen"); string(got) != "hello" {
		t.Errorf("the renamed file holds %q, want hello", got)
	}
}

// The standby has pruned between the plan and the restore.
func TestRestoreWarnsOfDoubtBeforeItReplaces(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.7")
	must(t, store.Prune(time.Time{}, 2))
	_, err := j.run(t.Context(), []step{{stepFetch, j.prepareFiles}, {"choose again", j.prepareFiles}})
	must(t, err)
	if said := j.Show.(*notes).text; strings.Count(said, "1 file may not have existed then") != 1 {
		t.Errorf("the restore says %q, want one warning", said)
	}
}

// An older build has begun the restore, and lacked the step. The outage must not wait for it.
func TestRestoreFetchesNoVersionsAfterTheFiles(t *testing.T) {
	t.Parallel()
	j := &job{Host: &Host{Host: &node.Host{}, Show: &notes{}}, Progress: Progress{Done: []string{stepPrepare, stepFetch, stepStop}}}
	j.Config.Files = []config.Folder{{Path: "/data"}}
	j.open = func(context.Context) (source, error) {
		t.Error("it reads the repository again")
		return nil, errors.ErrUnsupported
	}
	must(t, j.prepareVersions(t.Context()))
}

// The standby prunes a version between the choice and the fetch. It may soon prune the others too.
func TestFetchContinuesAfterAPrunedVersion(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.8")
	from, err := j.open(t.Context())
	must(t, errors.Join(err, os.MkdirAll(string(j.stage()), 0o700)))
	view, err := j.view(t.Context())
	must(t, err)
	kept := from.(*past).versions(t.Context(), view)
	must(t, store.Prune(time.Time{}, 2))
	if _, err := j.fill(t.Context(), j.stage(), from, kept); err == nil {
		t.Error("a pruned version is no error")
	}
	if staged, err := j.stage().versions(); len(staged) != 2 {
		t.Errorf("the stage has %v (%v), want the two versions that are left", staged, err)
	}
}

// The only standby was replaced after the time. So a file without a version may still have existed.
func TestRestoreToBeforeTheStandbyJoined(t *testing.T) {
	t.Parallel()
	j, _ := newBusyFile(t, "127.71.14.42")
	_, err := j.Registry.Events.Append(t.Context(), cluster.Event{At: time.Now(), Node: "c", Kind: cluster.EventJoined})
	changed := j.Layout.Root + "/data/changed since"
	must(t, errors.Join(err, os.WriteFile(changed, nil, 0o644)))
	kept, err := j.run(t.Context(), []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}})
	must(t, err)
	if said := j.Show.(*notes).text; !exists(changed) || kept.InDoubt == "" || !strings.Contains(said, "c joined after that time") {
		t.Errorf("the file stays: %t; the list of files in doubt is %q; the restore says %q", exists(changed), kept.InDoubt, said)
	}
}

// The standby was reverted, or an operator has deleted its versions to make room.
func TestRestoreWarnsOfLostVersions(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.43")
	warns := func() bool {
		from, err := j.open(t.Context())
		must(t, err)
		_, err = from.files(t.Context())
		must(t, err)
		from.(*past).warnOfLostVersions()
		return strings.Contains(j.Show.(*notes).text, `versions of 1 file, such as "/data/log"`)
	}
	if warns() {
		t.Fatal("it warns although the standby has all versions")
	}
	must(t, os.RemoveAll(store.Dir))
	if !warns() {
		t.Errorf("the restore says only %q", j.Show.(*notes).text)
	}
}

// A restore into a directory has no plan that could warn.
func TestExtractWarnsOfLostVersions(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.145")
	from, err := j.open(t.Context())
	must(t, errors.Join(err, os.RemoveAll(store.Dir), os.MkdirAll(string(j.stage()), 0o700)))
	dir := t.TempDir()
	must(t, from.(*past).extractFiles(t.Context(), Extract{Dir: dir}, &Extracted{Files: dir + "/files"}))
	if said := j.Show.(*notes).text; !strings.Contains(said, "lack the versions of 1 file") {
		t.Errorf("the restore says only %q", said)
	}
}

// The application removes a file during a backup, and no standby has its version. Another file was
// removed before that backup, as a version shows.
func TestConsistentPointHasAFileThatNoStandbyKept(t *testing.T) {
	t.Parallel()
	j, store := newBusyFile(t, "127.71.14.144")
	ctx, folder, at := t.Context(), j.Layout.Root+"/data", time.Now().Add(-time.Minute).Truncate(time.Second)
	opened, err := j.open(ctx)
	must(t, err)
	repo := opened.(*past).repo.Files
	save := func(at time.Time) {
		must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c1", Node: "a", At: at}, j.Layout.Root, []string{"data"}, func(string) {}))
	}
	writeFiles(t, j.Host, "text", "data/during", "data/earlier")
	save(at.Add(-time.Minute))
	root, err := tree.Open(folder)
	must(t, err)
	defer root.Close()
	_, err = store.Keep(root, "earlier", versions.Replaced, at.Add(-time.Minute/2))
	must(t, errors.Join(err, root.Remove("earlier"), root.Remove("during")))
	save(at)

	all, err := repo.List(ctx)
	must(t, err)
	point := backup.Point{Contents: backup.Contents{Files: all}, At: at, Before: all[2], After: all[2]}
	from := restoreFiles(t, j.Host, repo, point, map[string]string{"data/during": "text", "data/earlier": ""})
	if !slices.Contains(from.inDoubt, "/data/during") {
		t.Errorf("in doubt: %q", from.inDoubt)
	}
}
