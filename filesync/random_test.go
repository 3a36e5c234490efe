package filesync

import (
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
)

var (
	randomFirst = flag.Int("random.first", 1, "the first seed of TestRandomFailovers")
	randomSeeds = flag.Int("random.seeds", 40, "how many seeds TestRandomFailovers plays")
)

// An application changes the folder at random, while real engines restart, boot and fail over
// without a wait. In the end all folders must be equal, and hold every content that the application
// has not replaced or removed. A seed does not fix the timing, so a failure prints its history.
func TestRandomFailovers(t *testing.T) {
	for seed := *randomFirst; seed < *randomFirst+*randomSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := newRandomRun(t, seed)
			for range 30 {
				for range r.IntN(10) {
					r.changeFolder()
				}
				r.injectFault()
			}
			r.check()
		})
	}
}

type randomRun struct {
	*rand.Rand
	t     *testing.T
	store *store
	nodes []*testNode // three managers and a runner

	epoch  cluster.Epoch
	active *testNode
	former *testNode // its application still runs; nil if there is none
	down   map[*testNode]bool
	booted bool // the active node has booted in this term

	saves   int
	wanted  map[string]bool // the IDs of the contents that must survive
	history []string
}

func newRandomRun(t *testing.T, seed int) *randomRun {
	st, nodes := newTestNodes(t, "a", "b", "c", "runner")
	r := &randomRun{Rand: rand.New(rand.NewPCG(uint64(seed), 0)), t: t, store: st, nodes: nodes,
		epoch: 1, active: nodes[0], down: map[*testNode]bool{}, wanted: map[string]bool{}}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(strings.Join(r.history, "\n"))
		}
	})
	st.activate("a", 1)
	for _, n := range nodes {
		n.opts.LateWrites, n.opts.Runner, n.opts.Folders[0].AllowMassRemoval = time.Hour, n.name == "runner", true
		n.run()
	}
	inSync(t, 1, nodes...)
	return r
}

func (r *randomRun) note(n *testNode, what ...any) {
	r.history = append(r.history, fmt.Sprint(time.Now().Format("04:05.000 "), n.name, " ", what))
}

// injectFault starts or stops a manager's engine, or makes that manager active. The application
// writes on the active node even while its engine is down.
func (r *randomRun) injectFault() {
	switch n := r.nodes[r.IntN(3)]; {
	case r.down[n]:
		r.note(n, "start")
		n.run()
		delete(r.down, n)
	case r.IntN(3) == 0:
		r.note(n, "stop")
		n.stop()
		if r.down[n] = true; r.IntN(2) == 0 {
			r.note(n, "boot")
			n.boot()
			if r.booted = r.booted || n == r.active; n == r.former {
				r.former = nil
			}
		}
	case n != r.active && r.IntN(2) == 0:
		r.note(n, "activate")
		r.epoch++
		r.store.activate(n.name, r.epoch)
		// After a boot, file-sync may not know that the application runs; see the known gaps.
		if r.former = r.active; r.booted {
			r.former = nil
		}
		r.active, r.booted = n, false
	}
}

// changeFolder makes one change, mostly on the active node.
func (r *randomRun) changeFolder() {
	n := r.active
	if r.former != nil && r.IntN(4) == 0 {
		n = r.former
	}
	name, other := r.pickName(n), r.pickName(n)
	file := n.path(name)
	id := fmt.Sprintf("%0*d", idLength, r.saves)
	content := []byte(id)
	if r.IntN(60) == 0 {
		content = append(content, make([]byte, largeFile)...)
	}
	do := func(what, overwritten string, change func() error) bool {
		writing := &n.engine.folders[0].writing
		writing.Lock() // or the change could overwrite a file that has just arrived, unseen
		defer writing.Unlock()
		var given []string
		if overwritten != "" {
			given = idsBelow(n.path(overwritten))
		}
		if change() != nil { // many changes are impossible, such as writing to a directory
			return false
		}
		r.note(n, what, "gives up", given)
		maps.DeleteFunc(r.wanted, func(id string, _ bool) bool { return slices.Contains(given, id) })
		return true
	}
	save := func(how string, change func() error) {
		if r.saves++; do(how+" "+name+" "+id, name, change) {
			r.wanted[id] = true
		}
	}
	switch r.IntN(14) {
	case 0, 1, 2:
		save("write", func() error { return os.WriteFile(file, content, 0o644) })
	case 3, 4:
		temp := n.path("upload.ignored")
		save("replace", func() error { return errors.Join(os.WriteFile(temp, content, 0o644), unix.Rename(temp, file)) })
		_ = os.Remove(temp) // it remains if name is a directory
	case 5, 6:
		do("mkdir "+name, "", func() error { return os.Mkdir(file, 0o755) })
	case 7, 8, 9:
		if other != name {
			do("rename "+name+" "+other, other, func() error { return unix.Rename(file, n.path(other)) })
		}
	case 10:
		do("exchange "+name+" "+other, "", func() error {
			return unix.Renameat2(unix.AT_FDCWD, file, unix.AT_FDCWD, n.path(other), unix.RENAME_EXCHANGE)
		})
	case 11:
		do("remove "+name, name, func() error { _ = os.RemoveAll(file); return nil }) // it may remove a part
	case 12:
		do("chmod "+name, "", func() error { return os.Chmod(file, []os.FileMode{0o700, 0o755}[r.IntN(2)]) })
	case 13:
		do("touch "+name, "", func() error { return os.Chtimes(file, time.Now(), time.Now()) })
	}
	if r.IntN(2) == 0 { // so that changes meet the engines at any point of their work
		time.Sleep(time.Duration(r.IntN(150)) * time.Millisecond)
	}
}

// pickName returns one of a few names, so that changes collide.
func (r *randomRun) pickName(n *testNode) string {
	names := namesBelow(n.path("."))[1:]
	if len(names) == 0 || r.IntN(3) == 0 {
		return string(rune('a' + r.IntN(7)))
	}
	file := names[r.IntN(len(names))]
	if info, err := os.Lstat(file); err == nil && info.IsDir() && r.IntN(3) > 0 {
		file += "/" + string(rune('a'+r.IntN(4)))
	}
	return strings.TrimPrefix(file, n.path(".")+"/")
}

// namesBelow returns top and the paths below it, without file-sync's own.
func namesBelow(top string) (files []string) {
	_ = filepath.WalkDir(top, func(file string, _ fs.DirEntry, _ error) error {
		if !strings.Contains(file, ".stfolder") && !strings.Contains(file, tempMark) {
			files = append(files, file)
		}
		return nil
	})
	return files
}

// idLength is how many bytes at the start of a file tell its content from all others.
const idLength = 6

// idsBelow returns the IDs of the files at and below top.
func idsBelow(top string) (ids []string) {
	for _, name := range namesBelow(top) {
		if file, err := os.Open(name); err == nil {
			id := make([]byte, idLength)
			if n, _ := file.Read(id); n == idLength {
				ids = append(ids, string(id))
			}
			file.Close()
		}
	}
	return ids
}

// syncedContents leaves out the temporary files that a renamed directory keeps until a restart.
func syncedContents(n *testNode) map[string]string {
	all := n.contents()
	maps.DeleteFunc(all, func(name, _ string) bool { return strings.Contains(name, tempMark) })
	return all
}

func (r *randomRun) check() {
	for n := range r.down {
		r.note(n, "start")
		n.run()
	}
	others := slices.DeleteFunc(slices.Clone(r.nodes), func(n *testNode) bool { return n == r.active })
	defer func() {
		for _, n := range r.nodes {
			r.note(n, "has", slices.Sorted(maps.Keys(n.contents())), "with", idsBelow(n.path(".")))
		}
		r.note(r.active, "must have", slices.Sorted(maps.Keys(r.wanted)))
	}()
	eventually(r.t, "all folders are equal, and have every content", func() bool {
		if r.active.wait(5*time.Second, others...) != nil {
			return false
		}
		want, ids := syncedContents(r.active), idsBelow(r.active.path("."))
		for id := range r.wanted {
			if !slices.Contains(ids, id) {
				return false
			}
		}
		return !slices.ContainsFunc(others, func(n *testNode) bool {
			got := syncedContents(n)
			if n.opts.Runner { // it keeps a file that no manager has, as the known gaps say
				maps.DeleteFunc(got, func(name, _ string) bool { _, ok := want[name]; return !ok })
			}
			return !maps.Equal(got, want)
		})
	})
}
