package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/packaging"
)

// ErrUnmanagedPostgres means that root has not put this PostgreSQL server into a cluster.
var ErrUnmanagedPostgres = errors.New("understudy does not manage this database")

// PostgresDropIn returns the path of the drop-in that start and join write for PostgreSQL's unit.
func (h *Host) PostgresDropIn() string {
	return filepath.Join(h.Layout.Units, cluster.UnitName(h.Config.Postgres.Unit)+".d", filepath.Base(packaging.PostgresDropIn))
}

// FormerPostgresDropIn returns the path that former versions used. If a file is there, systemd
// reads it instead of PostgresDropIn.
func (h *Host) FormerPostgresDropIn() string {
	return filepath.Join(h.Layout.Root, "etc/systemd/system", strings.TrimPrefix(h.PostgresDropIn(), h.Layout.Units))
}

// CheckPostgresManaged fails if PostgreSQL's unit lacks the drop-in, which only root can write. The
// record proves nothing: the user understudy can change its kind and its version of PostgreSQL.
//
// A dev node has no drop-in. A folder that the caller may not read passes, because root's umask can
// cause that.
func (h *Host) CheckPostgresManaged() error {
	file := h.PostgresDropIn()
	// An upgrade replaces the programs first. Its postinst then moves the drop-in.
	for _, path := range []string{h.FormerPostgresDropIn(), file} {
		if _, err := os.Stat(path); h.Config.Services.IsDevMode() || !errors.Is(err, fs.ErrNotExist) {
			return nil
		}
	}
	return fmt.Errorf("%s: %w: its drop-in is missing, so it can start as a second primary. "+
		"If that file was deleted, run 'install -D /dev/null %s && understudy install-permissions' as root. "+
		"Otherwise check who changed %s", h.Config.Postgres.Unit, ErrUnmanagedPostgres, file, h.Layout.Membership())
}
