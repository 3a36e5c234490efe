package dev

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
)

// A member starts as a standby, also after its conf.d was purged. Any other server starts as it is.
func TestUnitStartsMemberAsStandby(t *testing.T) {
	for _, c := range []struct{ configured, complete bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		l := config.Paths(t.TempDir())
		data, conf := postgresDirs(l.Root, 15)
		for file, wanted := range map[string]bool{data + "/PG_VERSION": true, conf + "/postgresql.conf": true,
			conf + "/conf.d/understudy.conf": c.configured, data + ".complete": c.complete} {
			if !wanted {
				continue
			}
			if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(file, nil, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		for _, argv := range new(Cluster).postgresUnit(l, 15, nil).Require {
			if out, err := exec.Command(argv[0], argv[1:]...).CombinedOutput(); err != nil {
				t.Errorf("%+v: %s: %v: %s", c, argv[0], err, out)
			}
		}
		if _, err := os.Stat(data + "/standby.signal"); (err == nil) != (c.configured || c.complete) {
			t.Errorf("%+v: standby.signal: %v", c, err)
		}
	}
}
