package backup

import (
	"archive/tar"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node"
)

func drillDir(h *node.Host) string { return h.Config.Postgres.DataDir + ".drill" }

// checksumsTimeout includes the wait for open transactions on the primary.
const checksumsTimeout = 30 * time.Minute

// drill restores the newest backups, and compares them with the cluster. Under load, equal rows are
// proof only at the same position in the WAL. So it takes checksums on the primary first, and then
// replays the archive up to exactly that position.
func (r *runner) drill(ctx context.Context, repo *Repository, t task) (string, error) {
	t.progress("reading the tables of " + t.active().Name)
	try, cancel := context.WithTimeout(ctx, checksumsTimeout)
	defer cancel()
	live, err := r.peers.Checksums(try, t.active())
	if err != nil {
		return "", err
	}
	if err := r.archiveNow(ctx, t); err != nil {
		return "", err
	}
	return r.drillNewest(ctx, repo, t, live)
}

// drillNewest is the part of drill that reads the repository.
func (r *runner) drillNewest(ctx context.Context, repo *Repository, t task, live []backups.Checksums) (string, error) {
	release := AnnounceReader(ctx, r.reg, t.progress)
	defer release()
	p, err := repo.findKept(ctx, t.claim.Began, r.reg)
	if err = cmp.Or(p.CheckReadable(), err); err != nil {
		return "", err
	}
	tables, err := r.drillDatabase(ctx, p, live, t.progress)
	if err != nil {
		return "", fmt.Errorf("backup %s: %w", p.Base.ID, err)
	}
	if p.Before.ID == "" {
		return "", errors.New("there is no backup of the files")
	}
	files, err := repo.drillFiles(ctx, p.Before, t.progress)
	if err != nil {
		return "", fmt.Errorf("backup %s: %w", p.Before.ID[:8], err)
	}
	return fmt.Sprintf("restored %s and its WAL; %s; %s", p.Base.ID, tables, files), nil
}

func (r *runner) drillDatabase(ctx context.Context, p Point, live []backups.Checksums, progress func(string)) (string, error) {
	defer r.pg.RemoveScratch(drillDir(r.host)) // or the next drill does
	scratch, err := p.fetch(ctx, r.pg, drillDir(r.host), progress)
	if err != nil {
		return "", err
	}
	defer scratch.Close()
	var tables, compared int
	var rows int64
	for _, want := range live { // in the order of their LSNs
		got, err := scratch.ChecksumsBefore(ctx, p.recovery(progress), want.Database, want.Before)
		if err != nil {
			return "", err
		}
		want.Tables = maps.Clone(want.Tables)
		for name, sum := range got {
			if sum == backups.Locked {
				delete(got, name)
				delete(want.Tables, name)
			}
		}
		if err := want.Compare(got); err != nil {
			return "", err
		}
		tables, compared = tables+len(got), compared+len(want.Tables)
		for _, sum := range got {
			rows += sum.Rows
		}
	}
	return fmt.Sprintf("read %d rows in %s, and %d of those tables equal the cluster's", rows, cluster.Plural(tables, "table"), compared), nil
}

// filesDrilled describes the result of drillFiles.
func filesDrilled(files, compared int) string {
	text := fmt.Sprintf("read %s, and %d of them equal this node's", cluster.Plural(files, "file"), compared)
	if compared < files {
		text += fmt.Sprintf("; %d not compared: changed or deleted since the backup, or outside the synced paths", files-compared)
	}
	return text
}

// drillFiles reads a whole backup. It counts the files that equal this node's copy, and fails if a
// file cannot be read, or differs although it has not changed since.
func (r *Repository) drillFiles(ctx context.Context, b backups.FileBackup, progress func(string)) (string, error) {
	host, err := withCurrentRoots(r.host)
	if err != nil {
		return "", err
	}
	roots, err := RootsOf(host)
	if err != nil {
		return "", err
	}
	root, err := tree.Open(r.host.Layout.Root)
	if err != nil {
		return "", err
	}
	defer root.Close()
	progress("listing the backup of the files")
	listed, err := r.Files.CountFiles(ctx, b.ID)
	if err != nil {
		return "", fmt.Errorf("%w; run 'understudy backup verify'", err)
	}
	stream, dump := io.Pipe()
	defer stream.Close()
	go func() { dump.CloseWithError(r.Files.Dump(ctx, b.ID, dump)) }()

	var files, compared int
	for archive := tar.NewReader(stream); ; {
		progress("reading the backup of the files")
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			_, err = io.Copy(io.Discard, stream) // for restic's exit code
			if err == nil && files != listed {
				return "", fmt.Errorf("restic lists %s, but has read %d; run 'understudy backup verify'", cluster.Plural(listed, "file"), files)
			}
			return filesDrilled(files, compared), err
		} else if err != nil {
			return "", err
		} else if h.Typeflag != tar.TypeReg {
			continue
		}
		saved, err := sumOf(archive)
		if err != nil {
			return "", err
		}
		files++
		name := path.Clean("/" + h.Name)
		live, info := liveSum(root, name[1:])
		switch {
		case live == "" || !roots.Covers(cluster.FilePath(name), false):
		case live == saved: // whatever its times are: a copy of the disk gives every file a new ctime
			compared++
		case !info.Changed.After(b.At) && info.ModTime.Sub(h.ModTime).Abs() < time.Second:
			return "", fmt.Errorf("%q differs from the file on this node, which has not changed since", h.Name)
		}
	}
}

// liveSum returns a file's checksum, and its description from after the reading. The checksum is
// empty if the file cannot be read.
func liveSum(root *tree.Dir, name string) (string, tree.Info) {
	file, err := root.Read(name)
	if err != nil {
		return "", tree.Info{}
	}
	defer file.Close()
	sum, readErr := sumOf(file)
	info, err := root.Stat(name)
	if readErr != nil || err != nil {
		return "", info
	}
	return sum, info
}

func sumOf(data io.Reader) (string, error) {
	hash := sha256.New()
	_, err := io.Copy(hash, data)
	return hex.EncodeToString(hash.Sum(nil)), err
}
