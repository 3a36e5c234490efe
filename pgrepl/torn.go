package pgrepl

import (
	"context"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// A primary flushes each full segment, even in the middle of a record. If it dies then, the WAL
// ends in a torn record, and the next timeline forks where that record begins. A standby that has
// the first part asks for the next segment, even after a restart. The new primary refuses until it
// has written that far. Then the standby receives WAL with a hole before it, and crashes.

// The layout of WAL; see xlog_internal.h and xlogrecord.h in PostgreSQL.
const (
	walPageSize      = 8192
	shortPageHeader  = 24
	longPageHeader   = 40 // on the first page of a segment
	recordHeaderSize = 24
	continuesRecord  = 1 // XLP_FIRST_IS_CONTRECORD

	// Offsets in a page header.
	pageFlagsAt   = 2  // xlp_info
	pageAddressAt = 8  // xlp_pageaddr
	restLengthAt  = 16 // xlp_rem_len
)

// eraseTornRecord erases the torn record of a detached standby, unless up has the rest of it. The
// server has already read the record, so it is shut down, and the error wraps ErrNotRunning.
func (r *Replication) eraseTornRecord(ctx context.Context, up Upstream) error {
	if up.ElectedAt.Timeline == 0 || !r.settings.isApplied(detach) {
		return nil
	}
	at, err := r.finalPosition(ctx)
	if isDown(err) {
		return nil
	} else if err != nil || at.Timeline > up.ElectedAt.Timeline {
		return err
	}
	var received string
	var size int64
	const query = `select coalesce(pg_last_wal_receive_lsn()::text, ''), pg_size_bytes(current_setting('wal_segment_size'))`
	if err := r.sessions.row(ctx, query, nil, &received, &size); err != nil {
		return err
	}
	files := walFiles{filepath.Join(r.cfg.DataDir, "pg_wal"), at.Timeline, wal.LSN(size)}
	// After a restart, the position is the end of the last complete record, and received differs.
	if lsnOrZero(received) == at.LSN && at.LSN%files.size != 0 {
		return nil // the usual case: the stream has ended inside a segment
	}
	var start wal.LSN
	var isTorn bool
	err = r.user.Do(func() error {
		var length wal.LSN
		start, length = files.lastRecord(roundUp(at.LSN, files.size))
		end := files.recordEnd(start, length)
		upstreamHasIt := at.Timeline == up.ElectedAt.Timeline && up.ElectedAt.LSN >= end
		if isTorn = !upstreamHasIt && files.lacksSegment(start, end); !isTorn {
			return nil
		}
		return files.erase(start)
	})
	if err != nil || !isTorn {
		return err
	}
	r.cfg.Logger.Warn("restarting a standby whose WAL ended in an incomplete record", "record", start)
	return r.shutDown(ctx, "its WAL ended in an incomplete record")
}

// walFiles are the segments of one timeline. Nothing may write to them meanwhile.
type walFiles struct {
	dir      string
	timeline wal.Timeline
	size     wal.LSN
}

func roundUp(n, unit wal.LSN) wal.LSN { return (n + unit - 1) / unit * unit }

func (w walFiles) name(at wal.LSN) string {
	return backups.Segment{Timeline: w.timeline, Start: at - at%w.size, Size: w.size}.Name()
}

func (w walFiles) headerSize(page wal.LSN) wal.LSN {
	if page%w.size == 0 {
		return longPageHeader
	}
	return shortPageHeader
}

// readPage returns the page that begins at an LSN, or nil if the file has not received it.
func (w walFiles) readPage(name string, at wal.LSN) ([]byte, error) {
	f, err := command.OpenRegular(filepath.Join(w.dir, name), os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	page := make([]byte, walPageSize)
	if _, err := f.ReadAt(page, int64(at%w.size)); err != nil || wal.LSN(binary.NativeEndian.Uint64(page[pageAddressAt:])) != at {
		return nil, err // a recycled segment has the pages of an earlier one
	}
	return page, nil
}

// lastRecord returns the record that reaches the end of a segment. The length is zero if there is
// none, or if it cannot be read.
func (w walFiles) lastRecord(end wal.LSN) (start, length wal.LSN) {
	for at := end - walPageSize; ; at -= walPageSize {
		page, _ := w.readPage(w.name(at), at)
		if page == nil {
			return 0, 0
		}
		offset := w.headerSize(at)
		if binary.NativeEndian.Uint16(page[pageFlagsAt:])&continuesRecord != 0 {
			offset += roundUp(wal.LSN(binary.NativeEndian.Uint32(page[restLengthAt:])), 8)
		}
		for ; offset < walPageSize; offset += roundUp(length, 8) {
			start, length = at+offset, wal.LSN(binary.NativeEndian.Uint32(page[offset:]))
			if length < recordHeaderSize {
				return 0, 0
			}
		}
		if length > 0 {
			return start, length
		}
	}
}

// recordEnd returns where a record ends. Each page that continues it begins with a header.
func (w walFiles) recordEnd(start, length wal.LSN) wal.LSN {
	end := start + length
	for at := roundUp(start, walPageSize); at < end; at += walPageSize {
		end += w.headerSize(at)
	}
	return end
}

// lacksSegment reports whether a record continues in a segment that pg_wal has on no timeline. That
// proves that the record is incomplete. A file that cannot be read proves nothing.
func (w walFiles) lacksSegment(start, end wal.LSN) bool {
	entries, err := os.ReadDir(w.dir)
	for at := roundUp(start, w.size); err == nil && at < end; at += w.size {
		mayContinue := func(e os.DirEntry) bool {
			if s, err := backups.ParseSegment(e.Name(), w.size); err != nil || s.Start != at {
				return false
			}
			page, err := w.readPage(e.Name(), at)
			return page != nil || err != nil
		}
		if !slices.ContainsFunc(entries, mayContinue) {
			return true
		}
	}
	return false
}

// erase sets the length of a record to zero, which marks the end of WAL.
func (w walFiles) erase(start wal.LSN) error {
	f, err := command.OpenRegular(filepath.Join(w.dir, w.name(start)), os.O_WRONLY)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(make([]byte, 4), int64(start%w.size))
	return errors.Join(err, f.Sync(), f.Close())
}
