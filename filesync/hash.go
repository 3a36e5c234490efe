package filesync

import (
	"bytes"
	"cmp"
	"io"
	"os"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
	"github.com/syncthing/syncthing/lib/scanner"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// A small file that changes again within hotFor may never be the same when a peer asks for it. So
// the last hotBlocks blocks of such files are served from memory, as they were hashed.
const (
	hotFor    = 10 * time.Second
	hotBlocks = 256
)

// read sets a finding's size, time, mode, owner and data. They must belong together. An overwrite
// that is cut to the previous size is a content that the file never had, and the previous mode may
// expose a secret. So a small file that changes meanwhile is read again, but only once, because a
// log may change all the time.
func (s *scan) read(f *finding, file *os.File) error {
	hot := f.info.Size < largeFile && f.info.Changed.Sub(time.Unix(0, f.old.Written)) < hotFor
	size, before := f.info.Size, tree.Info{}
	for try := range 2 {
		now, err := tree.StatFile(file) // a time that was set before the pause may have kept the stamp
		if err != nil {
			return err
		}
		small := max(size, now.Size) < largeFile
		if try > 0 && (!small || now.IsUnchangedSince(before)) {
			break
		}
		if small {
			size = cmp.Or(now.Size, size) // if an overwrite has just emptied it, hash fails
		}
		s.setModeAndOwner(f, now.Meta)
		before, f.content.Size, f.content.ModTime = now, size, clampedUnixNano(now.ModTime)
		if f.content.Data, err = s.hash(io.NewSectionReader(file, 0, size), size, hot); err != nil {
			return err
		}
	}
	return nil
}

// clampedUnixNano is UnixNano without its overflow before the year 1678 and after 2262.
func clampedUnixNano(t time.Time) int64 { return int64(t.Sub(time.Unix(0, 0))) }

// hash returns the block hashes of the first size bytes of a file.
func (s *scan) hash(file io.Reader, size int64, hot bool) (string, error) {
	from := file
	var snapshot bytes.Buffer
	if hot {
		from = io.TeeReader(file, &snapshot)
	}
	blocks, err := scanner.Blocks(s.ctx, from, protocol.BlockSize(size), size, nil, false)
	if err != nil {
		return "", err
	}
	if last := blocks[len(blocks)-1]; last.Offset+int64(last.Size) != size {
		return "", errChanged
	}
	for i := 0; hot && i < len(blocks); i++ {
		s.engine.hot.Add(string(blocks[i].Hash), bytes.Clone(snapshot.Next(blocks[i].Size)))
	}
	return joinHashes(blocks), nil
}
