package restic

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// overS3 returns a repository that reads the directory of local through S3.
func overS3(t *testing.T, local *Repository, cacheDir string) *Repository {
	t.Helper()
	files := http.StripPrefix("/bucket", http.FileServer(http.Dir(local.Location)))
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		prefix := r.FormValue("prefix")
		if prefix == "" {
			files.ServeHTTP(w, r)
			return
		}
		entries, _ := os.ReadDir(filepath.Join(local.Location, prefix))
		fmt.Fprint(w, "<ListBucketResult>")
		for _, e := range entries {
			fmt.Fprintf(w, "<Contents><Key>%s%s</Key></Contents>", prefix, e.Name())
		}
		fmt.Fprint(w, "</ListBucketResult>")
	}))
	t.Cleanup(server.Close)
	ca := filepath.Join(t.TempDir(), "ca.crt")
	must(t, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o644))
	return &Repository{Location: "s3:" + server.URL + "/bucket", Key: local.Key, CAFile: ca, CacheDir: cacheDir,
		Env: []string{"AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b", "AWS_DEFAULT_REGION=c"}}
}

// withSmallDisk returns an empty repository, and a directory with that much room for a cache. Only
// root can make one.
func withSmallDisk(t *testing.T, size int) (local *Repository, disk string, ok bool) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return nil, "", false
	}
	disk = t.TempDir()
	must(t, unix.Mount("tmpfs", disk, "tmpfs", 0, fmt.Sprint("size=", size)))
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	local = &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, local.Init(t.Context()))
	return local, disk, true
}

// A restored database has taken the room that the cache had left. The files must still follow.
func TestACacheThatIsAlreadyTooLargeFailsNoCommand(t *testing.T) {
	local, disk, ok := withSmallDisk(t, 60<<20)
	if !ok {
		return
	}
	old := filepath.Join(disk, "cache", "index")
	must(t, os.Mkdir(filepath.Dir(old), 0o700))
	must(t, os.WriteFile(old, make([]byte, 40<<20), 0o600))
	_, err := overS3(t, local, disk).List(t.Context())
	must(t, err)
	if _, err := os.Stat(old); err == nil {
		t.Error("the cache is still there")
	}
}

// Whoever can write to the bucket needs no key for this. The database may share the cache's disk.
func TestPlantedFilesCannotFillTheCachesDisk(t *testing.T) {
	const size = 200 << 20
	local, disk, ok := withSmallDisk(t, size)
	if !ok {
		return
	}
	ctx := t.Context()
	for i := range 50 {
		planted := fmt.Sprintf("%s/snapshots/%064x", local.Location, i)
		must(t, os.WriteFile(planted, nil, 0o644))
		must(t, os.Truncate(planted, size/50))
	}

	r := overS3(t, local, disk)
	if _, err := r.List(ctx); !strings.Contains(fmt.Sprint(err), "cache") {
		t.Errorf("got %v, want an error about the cache", err)
	}
	var left unix.Statfs_t
	must(t, unix.Statfs(disk, &left))
	if free := int64(left.Bavail) * left.Bsize; free < size/2 {
		t.Errorf("%d of %d bytes are free", free, size)
	}

	must(t, os.RemoveAll(local.Location+"/snapshots"))
	_, err := r.List(ctx)
	must(t, err)
}
