package restore

import (
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// notes is a Display that keeps the notes.
type notes struct{ text string }

func (*notes) Step(string, bool, error) {}
func (*notes) Tick(string)              {}
func (n *notes) Note(line string)       { n.text += line + "\n" }

// newFileRepository returns an empty repository for backups of files.
func newFileRepository(t *testing.T) *restic.Repository {
	t.Helper()
	repo := &restic.Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, repo.Init(t.Context()))
	return repo
}

// newHost returns the host b, which has no database and no cluster.
func newHost(t *testing.T) *Host {
	root, home := pgtest.Dir(t), pgtest.Dir(t)
	h := &node.Host{Layout: config.Paths(root)}
	h.Record.Node.Name = "b"
	pg := &h.Config.Postgres
	pg.BinDir, pg.User = pgtest.BinDir, pgtest.User(t)
	pg.DataDir, pg.ConfigFile = filepath.Join(home, "main"), filepath.Join(root, "postgresql.conf")
	user, err := command.As(pg.User)
	must(t, err)
	must(t, user.Own(home)) // as on a real host
	return &Host{Host: h, Show: &notes{}}
}
