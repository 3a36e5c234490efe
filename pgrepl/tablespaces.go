package pgrepl

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// RefuseTablespaces fails if the data directory, or a directory that is kept beside it, links to a
// tablespace. Call it before a backup is fetched or recovered in the directory scratch. Both the
// base backup and the WAL name a tablespace by its absolute path, so old pages would be written
// into the tablespace that is in use.
func (s *Server) RefuseTablespaces(scratch string) error {
	return s.Data.user.Do(func() error {
		parent := filepath.Dir(s.DataDir)
		siblings, err := os.ReadDir(parent)
		if err != nil && !isMissing(err) {
			return fmt.Errorf("look for tablespaces: %w", err)
		}
		for _, sibling := range siblings {
			dir := filepath.Join(parent, sibling.Name())
			if dir == scratch || !strings.HasPrefix(dir+".", filepath.Join(parent, filepath.Base(s.DataDir))+".") {
				continue
			}
			links, err := os.ReadDir(filepath.Join(dir, "pg_tblspc"))
			if err != nil && !isMissing(err) && !os.IsPermission(err) && !errors.Is(err, syscall.ENOTDIR) { // no server runs there
				return fmt.Errorf("look for tablespaces: %w", err)
			}
			for _, entry := range links {
				link := filepath.Join(dir, "pg_tblspc", entry.Name())
				if location, err := os.Readlink(link); err == nil {
					return fmt.Errorf("recovery would overwrite the tablespace in %q, to which %q links; "+
						"drop the tablespace, or restore on another host. If that database no longer runs, "+
						"see \"A tablespace blocks restores\" in docs/guides/troubleshooting.md", location, link)
				}
			}
		}
		return nil
	})
}
