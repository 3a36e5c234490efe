package backup

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// With a key of more than 64 bytes, pgBackRest's passphrase opens the backups of files too.
func TestLongKeyOnlyReads(t *testing.T) {
	t.Parallel()
	ctx, host := t.Context(), newRepository(t, pgtest.Dir(t), "127.71.5.8").host
	host.Config.Backup.Repository = pgtest.Dir(t)
	must(t, os.WriteFile(host.Config.Backup.KeyFile, []byte(strings.Repeat("k", 65)), 0o600))
	r, err := Open(host)
	must(t, err)
	if err := r.create(ctx); !strings.Contains(errorText(err), "more than 64 bytes") {
		t.Errorf("a new repository: got %v, want a refusal", err)
	}

	for _, dir := range []string{r.Database.Path, r.Files.Location} { // as an earlier release did
		must(t, os.MkdirAll(dir, 0o750))
		must(t, r.user.Own(dir))
	}
	must(t, r.Database.Init(ctx))
	must(t, r.Files.Init(ctx))
	r.saveFiles(t, time.Now())
	contents := r.mustList(t)
	if len(contents.Files) != 1 {
		t.Errorf("the backups of files are %v, want one", contents.Files)
	}
	daemon := &runner{host: host, self: "a"}
	if _, err := daemon.backUpFiles(ctx, r, contents, task{}); !strings.Contains(errorText(err), "more than 64 bytes") {
		t.Errorf("a backup of files: got %v, want a refusal", err)
	}
}
