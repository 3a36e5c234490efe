package restore

import (
	"path/filepath"
	"testing"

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

// newHost returns the host b, which has no database and no cluster.
func newHost(t *testing.T) *Host {
	root := pgtest.Dir(t)
	h := &node.Host{Layout: config.Paths(root)}
	h.Record.Node.Name = "b"
	pg := &h.Config.Postgres
	pg.BinDir, pg.User = pgtest.BinDir, pgtest.User(t)
	pg.DataDir, pg.ConfigFile = filepath.Join(root, "main"), filepath.Join(root, "postgresql.conf")
	return &Host{Host: h, Show: &notes{}}
}
