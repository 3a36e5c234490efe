// Package ignores says which names in a synced folder are left out of syncing.
package ignores

import (
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/gobwas/glob"
	"github.com/syncthing/syncthing/lib/fs"
	"github.com/syncthing/syncthing/lib/ignore"

	"github.com/understudy-ha/understudy/filesync/folders"
)

// Patterns are the ignore patterns of a folder. They always match its marker and temporary files.
// Syncthing parses them, but must not match them: it would also leave out all of its own names.
type Patterns struct{ rules []rule }

type rule struct {
	text     string // of glob
	glob     glob.Glob
	foldCase bool
	include  bool // the pattern begins with "!"
	keepDirs bool // an earlier pattern may include something in a directory that this one matches
}

// Parse reads Syncthing's ignore patterns for the folder at dir.
func Parse(dir string, patterns []string) (p Patterns, err error) {
	parser := ignore.New(fs.NewFilesystem(fs.FilesystemTypeBasic, dir))
	if err := parser.Parse(strings.NewReader(strings.Join(patterns, "\n")), "understudy.yaml"); err != nil {
		return Patterns{}, err
	}
	keepDirs := false
	for _, text := range parser.Patterns() { // expanded, and with the prefixes in this order
		r := rule{keepDirs: keepDirs}
		text, r.foldCase = strings.CutPrefix(strings.TrimPrefix(text, "(?d)"), "(?i)")
		text, r.include = strings.CutPrefix(text, "!")
		r.text = strings.TrimPrefix(text, "/")
		if r.glob, err = glob.Compile(r.text, '/'); err != nil {
			return Patterns{}, err
		}
		p.rules = append(p.rules, r)
		keepDirs = keepDirs || r.include && !isTopLevel(text)
	}
	return p, nil
}

// TooLate returns the first pattern with "!" whose names the earlier patterns ignore, or "". That
// order is right in .gitignore, but here the first match decides. The text of a pattern stands in
// for the names that it matches.
func TooLate(dir string, patterns []string) string {
	for i, pattern := range patterns {
		own, _ := Parse(dir, patterns[i:i+1]) // an error leaves no rules
		if len(own.rules) == 0 || !own.rules[0].include {
			continue
		}
		earlier, _ := Parse(dir, patterns[:i])
		if !slices.ContainsFunc(own.rules, func(r rule) bool { return !earlier.Ignores(r.text, false) }) {
			return pattern
		}
	}
	return ""
}

// isTopLevel reports whether a pattern selects only among the names at the top of the folder.
func isTopLevel(pattern string) bool {
	name, rooted := strings.CutPrefix(pattern, "/")
	name = strings.TrimSuffix(strings.TrimSuffix(name, "/**"), "**")
	return rooted && !strings.Contains(name, "/") && !strings.Contains(name, "**")
}

// conflictCopy matches the names that package replica gives to conflict copies.
var conflictCopy = regexp.MustCompile(`\.sync-conflict-\d{8}-\d{6}-[0-9a-f]{8}(\.[^./]*)?$`)

// Ignores reports whether a name is left out. A directory is not, as long as a pattern with "!" may
// include something in it. A conflict copy is left out only with its directory: it holds the data
// of a synced file, whose name may have been shortened or may lie in another directory.
func (p Patterns) Ignores(name string, isDir bool) bool {
	switch top, _, _ := strings.Cut(name, "/"); {
	case name == ".":
		return false
	case top == folders.MarkerDir, strings.HasPrefix(path.Base(name), folders.TempPrefix):
		return true
	}
	for _, r := range p.rules {
		if r.matches(name) || r.include && isDir && r.matches(name+"/") { // "!/a/" matches only what is in a
			ignored := !r.include && (!isDir || !r.keepDirs)
			return ignored && (!conflictCopy.MatchString(name) || p.Ignores(path.Dir(name), true))
		}
	}
	return false
}

func (r rule) matches(name string) bool {
	if r.foldCase {
		name = strings.ToLower(name)
	}
	return r.glob.Match(name)
}
