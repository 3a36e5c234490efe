package configsync

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// SettleTime is how long the active node's files must stay unchanged to become a revision. It keeps
// half-written files from the other nodes, and joins the edits of several files.
const SettleTime = 2 * time.Second

// Round is what the Syncer has found out. It names no path that the Store would use.
type Round struct {
	Active      bool // see Role
	Following   bool // another node is active, and has just answered
	First       bool // the Syncer has just started, and may have missed a change of the role
	Maintenance *cluster.Maintenance
	Epoch       cluster.Epoch
	Offers      []cluster.ConfigSnapshot // from other managers
	Loaded      []string                 // units that have loaded the installed files
}

// Result is the outcome of a Round.
type Result struct {
	Paths  []cluster.ConfigStatus
	Events []string
}

// Revisions maps paths to the revisions that a node has.
type Revisions = map[string]cluster.ConfigRevision

// Store holds the current revision of each path, and keeps the files equal to it.
type Store struct {
	mu    sync.Mutex
	admin uint32
	dir   string // of the revisions
	paths []*syncedPath

	needsRestart atomic.Bool // see errStaleSandbox
}

// Open reads the revisions that the named node has of the paths. See SettleTime for settle.
func Open(l config.Layout, node string, paths []config.EtcPath, settle time.Duration) (*Store, error) {
	root, err := os.Stat(l.Root)
	if err != nil {
		return nil, err
	}
	s := &Store{admin: root.Sys().(*syscall.Stat_t).Uid, dir: l.ConfigRevisions()}
	for _, path := range paths {
		p := &syncedPath{
			EtcPath: path, node: node, settle: settle,
			tree:     tree{top: filepath.Join(l.Root, "etc"), path: filepath.Join(l.Root, path.Path)},
			file:     stateFile(l, path.Path),
			versions: filepath.Join(l.ConfigVersions(), path.Path),
		}
		p.wasWritable = p.tree.isWritable()
		if p.state, err = statefile.Read[state](p.file); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("%w; if you delete that file, this node fetches the revision again", err)
		}
		for i, unit := range p.state.Due { // an earlier version saved short names
			p.state.Due[i] = cluster.UnitName(unit)
		}
		s.paths = append(s.paths, p)
	}
	return s, nil
}

// ForgetUnlisted deletes the revisions of the paths that the Store does not have. If such a path
// were listed again, its old revision would replace the files that are in use by then. Only a
// note of the last revision stays; see forgotten.
func (s *Store) ForgetUnlisted() error {
	entries, err := os.ReadDir(s.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		file := filepath.Join(s.dir, e.Name())
		listed := slices.ContainsFunc(s.paths, func(p *syncedPath) bool { return p.file == file })
		if !listed && filepath.Ext(file) == ".json" {
			err = errors.Join(err, os.RemoveAll(historyDir(file)), forget(file), flush(s.dir))
		}
	}
	if err != nil {
		return fmt.Errorf("delete the revisions of paths that understudy.yaml no longer lists: %w", err)
	}
	return nil
}

// Step does one round for every path. The problem of one path does not hold up the others.
func (s *Store) Step(_ context.Context, r Round) (result Result, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	accounts := newAccounts(s.admin)
	for _, p := range s.paths {
		p.tree.accounts = accounts
		event, err := p.step(r)
		if errors.Is(err, errStaleSandbox) {
			s.needsRestart.Store(true)
		}
		if event != "" {
			result.Events = append(result.Events, event)
		}
		result.Paths = append(result.Paths, p.status(err))
	}
	return result, nil
}

// Newer returns the snapshots that are newer than another node's revisions. It reads no file.
func (s *Store) Newer(_ context.Context, theirs Revisions) (newer []cluster.ConfigSnapshot, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.paths {
		if has, wanted := theirs[p.Path]; wanted && p.state.Revision.ID != "" && p.state.Revision.NewerThan(has) {
			newer = append(newer, p.state.ConfigSnapshot)
		}
	}
	return newer, nil
}

// Inspect returns an error for each path that the Store would refuse to read. Paths that fail for
// the same folder share one error. Inspect changes nothing.
func (s *Store) Inspect(mustExist bool) (problems []error) {
	seen := map[string]bool{}
	for _, p := range s.paths {
		p.tree.accounts = newAccounts(s.admin)
		have, err := p.tree.read()
		if err == nil && mustExist && len(have) == 0 {
			err = fmt.Errorf("%s does not exist; create it, or remove it from understudy.yaml", p.tree.path)
		}
		if err != nil && !seen[err.Error()] {
			seen[err.Error()] = true
			problems = append(problems, fmt.Errorf("config: %w", err))
		}
	}
	return problems
}
