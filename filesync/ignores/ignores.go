// Package ignores says which names in a synced folder are left out of syncing.
package ignores

import (
	"strings"

	"github.com/syncthing/syncthing/lib/fs"
	"github.com/syncthing/syncthing/lib/ignore"
)

// Patterns are the ignore patterns of a folder. They always match its marker and temporary files.
type Patterns struct{ matcher *ignore.Matcher }

// Parse reads Syncthing's ignore patterns for the folder at dir.
func Parse(dir string, patterns []string) (Patterns, error) {
	p := Patterns{ignore.New(fs.NewFilesystem(fs.FilesystemTypeBasic, dir))}
	return p, p.matcher.Parse(strings.NewReader(strings.Join(patterns, "\n")), "understudy.yaml")
}

// Ignores reports whether a name is left out. A directory is not, as long as a pattern with "!" may
// include something in it.
func (p Patterns) Ignores(name string, isDir bool) bool {
	match := p.matcher.Match(name)
	return match.IsIgnored() && (!isDir || match.CanSkipDir())
}
