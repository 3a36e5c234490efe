package pgrepl

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// A switch record ends its segment, and the primary fills the rest with zeros. A standby replays
// that record without waiting for the zeros. If it is promoted then, the rest of its file keeps the
// pages of a recycled segment. PostgreSQL never reads them, but they change the file's checksum.

// WithPrimaryCopy calls do with a file that has a complete segment as its primary wrote it. That is
// the file in pg_wal, or a temporary copy. PostgreSQL may recycle the former at any time, so
// nothing may write to it.
func (d *DataDir) WithPrimaryCopy(s backups.Segment, do func(file string) error) error {
	file := filepath.Join(d.cfg.DataDir, "pg_wal", s.Name())
	data, err := d.user.ReadFile(file)
	if err != nil {
		return err
	}
	rest := afterSwitch(data, s)
	if len(bytes.TrimLeft(rest, "\x00")) == 0 {
		return do(file)
	}
	clear(rest)
	dir := d.cfg.DataDir + ".archive" // backup-runner's TMPDIR is too small
	file = filepath.Join(dir, s.Name())
	defer func() { _ = d.user.removeAll(dir) }()
	if err := d.user.Do(func() error {
		return errors.Join(os.MkdirAll(dir, 0o700), d.user.writeFile(file, string(data), 0o600))
	}); err != nil {
		return err
	}
	return do(file)
}

// afterSwitch returns the part of a segment's data that follows its switch record. It returns nil
// if no valid switch record begins and ends in the segment.
func afterSwitch(data []byte, s backups.Segment) []byte {
	order, files := binary.NativeEndian, walFiles{size: s.Size}
	if wal.LSN(len(data)) != s.Size {
		return nil
	}
	for page := wal.LSN(0); page < s.Size && wal.LSN(order.Uint64(data[page+pageAddressAt:])) == s.Start+page; page += walPageSize {
		at, next := page+files.headerSize(page), page+walPageSize
		if order.Uint16(data[page+pageFlagsAt:])&continuesRecord != 0 {
			at += roundUp(wal.LSN(order.Uint32(data[page+restLengthAt:])), 8)
		}
		for at < next {
			length := wal.LSN(order.Uint32(data[at:]))
			if length < recordHeaderSize {
				return nil
			}
			if end := at + length; length == recordHeaderSize && (end <= next || next < s.Size) {
				record := data[at:min(end, next)]
				if end > next {
					end += shortPageHeader
					record = slices.Concat(record, data[next+shortPageHeader:end])
				}
				if isSwitch(record) {
					return data[end:]
				}
			}
			at += roundUp(length, 8)
		}
	}
	return nil
}

// isSwitch reports whether a record that has only a header is a valid XLOG_SWITCH.
func isSwitch(record []byte) bool {
	const infoAt, managerAt, checksumAt = 16, 17, 20 // xl_info, xl_rmid, xl_crc
	const xlogManager, xlogSwitch = 0, 0x40
	return record[managerAt] == xlogManager && record[infoAt]&0xF0 == xlogSwitch &&
		binary.NativeEndian.Uint32(record[checksumAt:]) == crc32.Checksum(record[:checksumAt], crc32.MakeTable(crc32.Castagnoli))
}
