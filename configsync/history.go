package configsync

import (
	"errors"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// stateFile holds the current revision of a path.
func stateFile(l config.Layout, path string) string {
	return filepath.Join(l.ConfigRevisions(), url.PathEscape(path)+".json")
}

// historyDir holds the revisions that came before the one in a state file. Each is named after the
// time at which it was recorded.
func historyDir(stateFile string) string { return stateFile + ".history" }

// addToHistory saves the current revision, which is about to be replaced.
func (p *syncedPath) addToHistory() error {
	dir, old := historyDir(p.file), p.state.ConfigSnapshot
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := statefile.Write(filepath.Join(dir, old.Revision.At.UTC().Format(versionName)), old); err != nil {
		return err
	}
	return prune(dir)
}

// RevisionAt returns the last revision of a path up to a time, among those that this node keeps. It
// has no ID if there is none. next is the one that this node got after it, if any. The node may
// have missed revisions in between.
func RevisionAt(l config.Layout, path string, at time.Time) (found cluster.ConfigSnapshot, next cluster.ConfigRevision, err error) {
	file := stateFile(l, path)
	current, err := statefile.Read[cluster.ConfigSnapshot](file)
	if err != nil || !current.Revision.At.After(at) {
		return current, next, ignoreMissing(err)
	}
	entries, err := os.ReadDir(historyDir(file))
	next = current.Revision
	for _, e := range slices.Backward(entries) {
		if !isVersion(e) {
			continue
		}
		old, err := statefile.Read[cluster.ConfigSnapshot](filepath.Join(historyDir(file), e.Name()))
		switch {
		case err != nil:
			return found, next, err
		case !slices.Contains(current.Past, old.Revision.ID): // it lost to another node's revision
		case old.Revision.At.After(at):
			next = old.Revision
		default:
			return old, next, nil
		}
	}
	return found, next, ignoreMissing(err)
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
