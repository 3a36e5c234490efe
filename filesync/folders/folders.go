// Package folders defines the ID and the marker of a synced folder. It does not import Syncthing.
package folders

import (
	"crypto/sha256"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// The reserved names, which are neither synced nor backed up.
const (
	MarkerDir  = ".stfolder"             // at the top of a folder
	TempPrefix = ".syncthing.understudy" // of temporary files, in any directory
)

// ID returns the ID of the folder at path. It depends only on the path relative to root, so members
// with different roots agree on it.
func ID(root, path string) (string, error) {
	rel, err := filepath.Rel(root, path)
	if err != nil || rel == "." || strings.HasPrefix(rel, "..") {
		return "", fmt.Errorf("folder %s is not under %s", path, root)
	}
	slug := regexp.MustCompile(`[^a-zA-Z0-9]+`).ReplaceAllString(rel, "-")
	sum := sha256.Sum256([]byte(rel))
	return fmt.Sprintf("%s-%x", strings.Trim(slug, "-"), sum[:4]), nil
}

// Marker is the file whose presence proves that a folder is available. It lies inside the folder,
// so it is missing if the folder's file system is not mounted.
func Marker(id string) string { return filepath.Join(MarkerDir, id) }

// MarkerCommand returns the shell command with which root creates a marker. Unlike touch, cp -n
// does not follow a link that the folder's owner has put in the marker's place.
func MarkerCommand(marker string) string {
	return fmt.Sprintf("mkdir -p %s && cp -nT /dev/null %s", shellWord(filepath.Dir(marker)), shellWord(marker))
}

// ReplaceMarkerCommand is MarkerCommand for a folder that has a marker.
func ReplaceMarkerCommand(marker string) string {
	return fmt.Sprintf("rm %s && %s", shellWord(marker), MarkerCommand(marker))
}

// shellWord quotes a path if a shell needs that.
func shellWord(path string) string {
	if regexp.MustCompile(`^[\w./-]+$`).MatchString(path) {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// Forget removes a folder's marker, and keeps its files. Root calls it, so it follows no link.
func Forget(path, id string) error {
	path, err := filepath.Abs(path)
	if err != nil {
		return err
	}
	root, err := tree.Open("/")
	if err != nil {
		return err
	}
	defer root.Close()
	marker := strings.TrimPrefix(filepath.Join(path, Marker(id)), "/")
	if err := root.Remove(marker); err != nil && !tree.IsMissing(err) {
		return fmt.Errorf("remove the marker of %s: %w", path, err)
	}
	_ = root.Remove(filepath.Dir(marker)) // a marker of somebody else may be in it
	return nil
}
