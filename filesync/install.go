package filesync

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path"
	"strings"
	"syscall"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
	"github.com/syncthing/syncthing/lib/scanner"
	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/filesync/versions"
)

// job is one step on its way to the disk: prepare does the slow work, install the visible change.
type job struct {
	replica.Step
	session *session
	root    *tree.Dir

	repairsOwner bool       // New is Old, but this host now knows a name of the owner
	owner        localOwner // of New
	hardLinked   bool       // a change in place would reach the file's other names too
	noVersion    bool       // there was no room to keep the data of Old
	inTerm       bool       // the application may write to the folder meanwhile
	serving      bool       // the node serves clients, whatever it did when the step was decided

	temp  string    // the new file, until it has its name
	made  tree.ID   // of that file, if it is a regular one
	kept  []string  // versions
	seen  tree.Info // what checkCurrent found under the name
	aside string    // the new name of that directory, if it had to make way
	err   error
}

// change is what a job does on disk.
type change uint8

const (
	noChange    change = iota
	ownerRepair        // only the numbers of the owner on this host
	metaChange         // owner, mode or time
	dataChange         // creates, replaces or removes
)

const (
	blocksParallel = 4    // of one file
	dirSize        = 4096 // of an empty directory on ext4
)

func (j *job) change() change {
	existed, exists := j.Old.State == replica.Present, j.New.State == replica.Present
	switch {
	case j.repairsOwner:
		return ownerRepair
	case existed != exists:
		return dataChange
	case !exists || j.Old.Equal(j.New.Content) && j.Old.Drifted == j.New.Drifted:
		return noChange
	case j.Old.SameData(j.New.Content) && j.New.Kind != replica.Symlink && !j.hardLinked:
		return metaChange
	}
	return dataChange
}

func (j *job) meta() tree.Meta {
	m := tree.Meta{Mode: fs.FileMode(j.New.Mode) & tree.Permissions, UID: j.owner.uid, GID: j.owner.gid}
	switch j.New.Kind {
	case replica.File:
		m.ModTime = time.Unix(0, j.New.ModTime)
	case replica.Dir:
		m.Mode |= fs.ModeDir
	case replica.Symlink:
		m.Mode, m.Target = m.Mode|fs.ModeSymlink, j.New.Data
	}
	return m
}

// checkCurrent fails unless index and disk are still as the step expects. Keep changes only the
// index, so it need not wait until the application stops writing the file.
func (j *job) checkCurrent() error {
	info, stamp, err := j.session.stat(j.root, j.New.Name)
	if j.seen = info; info.Mode.IsDir() && j.session.isRemnant(j.root, j.New.Name, j.Old) {
		stamp = 0
	}
	diskChanged := stamp != j.Old.Stamp && j.Action != replica.Keep
	if err == nil && (diskChanged || j.session.entry(j.New.Name) != j.Old) {
		return errOutdated
	}
	return err
}

// prepare writes the new file under a temporary name, and keeps the previous version.
func (j *job) prepare() error {
	j.owner = j.session.engine.owners.resolve(j.New.Owner)
	switch j.change() {
	case metaChange:
		return j.prepareMeta()
	case dataChange:
		return j.prepareData()
	}
	return nil
}

// prepareMeta turns the job into a dataChange if the file has other names. A link that is made
// later changes the stamp, and so voids the step.
func (j *job) prepareMeta() error {
	info, err := j.root.Stat(j.New.Name)
	if err != nil {
		return err
	}
	if j.hardLinked = info.HardLinked; j.hardLinked {
		if err := j.createTemp(); err != nil {
			return err
		}
	}
	if j.New.ModTime <= j.Old.ModTime || j.Old.Unversioned() {
		return nil
	}
	// A restore must know that the file is older than its new time.
	if err := j.checkCurrent(); err != nil {
		return err
	}
	return j.keep(j.New.Name, versions.Touched)
}

func (j *job) createTemp() error {
	var bytes int64 // fetch checks those of a file
	if j.New.IsDir() {
		bytes = dirSize
	}
	if err := j.root.CheckRoom(bytes); err != nil {
		return err
	}
	j.temp = j.session.tempName(j.New.Name)
	err := j.root.Create(j.temp, j.meta(), func(file *os.File) error {
		info, err := tree.StatFile(file)
		if err != nil {
			return err
		}
		j.made = info.ID
		return j.fetch(file)
	})
	if err != nil {
		j.removeTemp() // at once: the other files may need the room
	}
	return err
}

func (j *job) prepareData() error {
	if j.New.State == replica.Present {
		if err := j.createTemp(); err != nil {
			return err
		}
	}
	if j.Old.State != replica.Present {
		return nil
	}
	if err := j.checkCurrent(); err != nil {
		return err
	}
	if j.Old.Unversioned() {
		return j.keep(j.New.Name, versions.Local)
	}
	err := j.keep(j.New.Name, versions.Replaced)
	if j.noVersion = errors.Is(err, syscall.ENOSPC) && j.maySkipVersion(); j.noVersion {
		return j.keep(j.New.Name, versions.Touched) // a restore must know that the file existed
	}
	return err
}

// maySkipVersion reports whether the step may continue if there is no room for the version. A large
// file may never fit, and would block every wait. If a small one does not fit, the disk is full. A
// node in its term may have served a minority, whose database still refers to the file.
func (j *job) maySkipVersion() bool {
	s := j.session
	return j.Obsolete && j.Old.Size >= largeFile && s.terms.phase(s.engine.opts.Term()) == termClosed
}

func (j *job) keep(name, origin string) error {
	var replaced time.Time
	if j.ReplacedAt != 0 {
		replaced = time.Unix(0, j.ReplacedAt)
	}
	id, err := j.session.versions.Keep(j.root, name, origin, replaced)
	if err == nil {
		j.kept = append(j.kept, id)
	}
	return err
}

// fetch writes the data of the new file. Blocks of zeros stay holes.
func (j *job) fetch(file *os.File) error {
	var needed []protocol.BlockInfo
	var bytes int64
	for _, block := range blocksOf(j.New.Content) {
		if block.Size > 0 && !block.IsEmpty() {
			needed, bytes = append(needed, block), bytes+int64(block.Size)
		}
	}
	if err := j.root.CheckRoom(bytes); err != nil {
		return err
	}
	previous := map[string]int64{} // the offset of each block in the file that is replaced
	if j.Old.State == replica.Present && j.Old.Kind == replica.File {
		for _, block := range blocksOf(j.Old.Content) {
			previous[string(block.Hash)] = block.Offset
		}
	}
	group, ctx := errgroup.WithContext(j.session.ctx)
	group.SetLimit(blocksParallel)
	for _, block := range needed {
		group.Go(func() error {
			data, err := j.fetchBlock(ctx, block, previous)
			if err == nil {
				_, err = tree.ReserveWriter{File: file}.WriteAt(data, block.Offset)
			}
			return err
		})
	}
	if err := group.Wait(); err != nil || bytes == j.New.Size {
		return err
	}
	return file.Truncate(j.New.Size)
}

// fetchBlock takes a block from the previous version of the file if it can, else from the peer.
func (j *job) fetchBlock(ctx context.Context, block protocol.BlockInfo, previous map[string]int64) ([]byte, error) {
	if offset, ok := previous[string(block.Hash)]; ok && ctx.Err() == nil {
		if data, err := readBlock(j.root, j.New.Name, offset, block.Size); err == nil && scanner.Validate(data, block.Hash, 0) {
			return data, nil
		}
	}
	data, err := j.session.request(ctx, j.Peer, &protocol.Request{
		Folder: j.session.ID, Name: encodeName(j.Source), Offset: block.Offset, Size: block.Size, Hash: block.Hash,
	})
	if err != nil || len(data) != block.Size || !scanner.Validate(data, block.Hash, 0) {
		return nil, errors.Join(errOutdated, err)
	}
	return data, nil
}

// request fetches a block. A peer whose folder fails may still send it. But if its disk hangs, it
// stays connected, and each file of a batch would wait for its own timeout.
func (f *folder) request(ctx context.Context, peer string, r *protocol.Request) ([]byte, error) {
	if !f.failsOn(peer) {
		f.hungPeers.Delete(peer)
	} else if _, hung := f.hungPeers.Load(peer); hung {
		return nil, errors.New("the folder hangs on " + peer)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	whenSlow := time.AfterFunc(heartbeatEvery, func() {
		if f.engine.changed.waitFor(ctx, func() bool { return f.failsOn(peer) }) == nil {
			f.hungPeers.Store(peer, true)
			cancel()
		}
	})
	defer whenSlow.Stop()
	return f.engine.network.request(ctx, peer, r)
}

func (f *folder) failsOn(peer string) (fails bool) {
	f.with(func(r *replica.Replica) { fails = !r.Peer(peer).Ready() })
	return fails
}

func readBlock(root *tree.Dir, name string, offset int64, size int) ([]byte, error) {
	file, err := root.Read(name)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	data := make([]byte, size)
	_, err = file.ReadAt(data, offset)
	return data, err
}

// install changes the folder and completes New. The caller holds the folder's writing lock.
func (j *job) install() error {
	if j.change() == noChange { // a deleted name may lie in an ignored mount that hangs
		return j.changeDisk()
	}
	root := j.root
	defer func() { j.root = root }()
	return root.Beside(j.New.Name, func(beside *tree.Dir) error {
		j.root = beside
		return j.changeDisk()
	})
}

func (j *job) changeDisk() error {
	err := j.checkCurrent()
	switch {
	case err != nil:
	case j.change() == noChange:
		j.New.Stamp, j.New.Inode, j.New.Linked, j.New.Unknown = j.Old.Stamp, j.Old.Inode, j.Old.Linked, j.Old.Unknown
		return nil
	case j.change() == ownerRepair:
		err = j.root.Chown(j.New.Name, j.seen, j.owner.uid, j.owner.gid)
	case j.change() == metaChange:
		err = j.root.SetMetaOf(j.New.Name, j.seen, j.meta())
	case j.Old.State != replica.Present || j.Old.Kind != replica.File:
		err = j.replace()
	case (j.Action == replica.Merge || j.serving) && !j.Old.Unversioned() && j.root.HasWriter(j.New.Name):
		err = errOpen
		j.session.versions.Discard(j.kept...)
	case j.inTerm:
		err = j.session.unlink(j.root, j.New.Name, j.displace)
	default:
		err = j.session.unlink(j.root, j.New.Name, j.replace)
	}
	if err != nil || j.New.State != replica.Present {
		return err
	}
	info, stamp, _ := j.session.stat(j.root, j.New.Name)
	j.New.Stamp, j.New.Inode, j.New.Unknown = stamp, info.ID.Inode, j.owner.unknown
	if stamp == 0 || j.isOtherFile(info) || info.Size != j.New.Size || !j.isStoredTime(info.ModTime) {
		j.New.Stamp = unknownStamp // somebody has changed the file already
	}
	return nil
}

// isOtherFile reports whether another file has taken the place of the regular file that the job has
// written or changed. That file must not pass for New, or it would get the next owner and mode.
func (j *job) isOtherFile(info tree.Info) bool {
	return j.New.Kind == replica.File && info.ID != cmp.Or(j.made, j.seen.ID)
}

// isStoredTime reports whether t is what this file system makes of the time of New. It may round or
// clamp that time, which an empty temporary file shows.
func (j *job) isStoredTime(t time.Time) bool {
	want := j.meta().ModTime
	if t.Equal(want) {
		return true
	}
	probe, meta := j.session.tempName(j.New.Name), tree.Meta{UID: -1, GID: -1, ModTime: want}
	defer j.root.Remove(probe) // or a scan after the next start does
	if j.root.Create(probe, meta, func(*os.File) error { return nil }) != nil {
		return false
	}
	stored, err := j.root.Stat(probe)
	return err == nil && t.Equal(stored.ModTime)
}

// unknownStamp matches no file, so the next scan reads the file.
const unknownStamp = 2

func (j *job) replace() error {
	name, exists, onDir := j.New.Name, j.Old.State == replica.Present, j.seen.Mode.IsDir()
	if onDir && !j.New.IsDir() {
		j.removeTempsIn(name)
	}
	switch stays := onDir && j.session.holdsOnlyIgnored(j.root, name); {
	case stays && j.temp == "":
		j.session.small.add(name, deep) // the scan notes the remnant
		return nil
	case stays && j.New.IsDir():
		j.removeTemp()
		return errors.Join(j.root.SetMetaOf(name, j.seen, j.meta()), j.root.Sync(map[string]bool{name: true}))
	case stays:
		aside := path.Join(path.Dir(name), asideMark+rand.Text())
		if err := j.root.Rename(name, aside, false); err != nil {
			return err
		}
		j.aside, exists = aside, false
	case exists && (j.temp == "" || j.Old.IsDir() || j.New.IsDir()): // Rename replaces only files with files
		if err := j.root.Remove(name); errors.Is(err, syscall.ENOTEMPTY) {
			return errOutdated
		} else if err != nil {
			return err
		}
		exists = false
	}
	if j.temp == "" {
		return nil
	}
	err := j.root.Rename(j.temp, name, exists)
	if err == nil {
		j.temp = ""
	}
	return err
}

// removeTempsIn removes the temporary files in a directory that goes away. One stays behind if its
// directory is renamed, or its disk fails, while it is written. No scan of this process removes it.
func (j *job) removeTempsIn(dir string) {
	bases, _ := j.root.List(dir)
	for _, base := range bases {
		if strings.HasPrefix(base, tempMark) {
			_ = j.root.Remove(path.Join(dir, base)) // or the step fails, and is tried again
		}
	}
}

func (j *job) removeTemp() {
	if j.temp != "" {
		_ = j.root.Remove(j.temp) // or a scan after the next start does
		j.temp = ""
	}
}
