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

// Whoever can write to the bucket needs no key for this. The database may share the cache's disk.
func TestPlantedFilesCannotFillTheCachesDisk(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return
	}
	const size = 200 << 20
	disk, ctx := t.TempDir(), t.Context()
	must(t, unix.Mount("tmpfs", disk, "tmpfs", 0, fmt.Sprint("size=", size)))
	defer unix.Unmount(disk, unix.MNT_DETACH)
	local := &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, local.Init(ctx))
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
