package pgrepl

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// scan returns the transactions that committed between after and end. It starts to read at back if
// that is earlier, because a transaction may write before that LSN and commit after it.
func (d *DataDir) scan(ctx context.Context, segmentSize, back, after wal.LSN, end wal.Position) (*divergence.Scan, error) {
	if back == 0 || back > after {
		back = after
	}
	scan := divergence.NewScan(after)
	return scan, d.readWAL(ctx, segmentSize, back, end, scan.TZ(), scan.Feed)
}

// readWAL passes what pg_waldump prints between from and end to feed, until feed fails. tz is the
// TZ of the scan that reads the output.
//
// pg_waldump reads one timeline, and the old timeline's segment at a fork may be missing: with
// archive_mode, a promotion renames it. One run for each timeline would also lose a record that
// crosses into that segment. So pg_waldump reads links that put all segments on end's timeline.
func (d *DataDir) readWAL(ctx context.Context, segmentSize, from wal.LSN, end wal.Position, tz string, feed func([]byte) error) error {
	if from >= end.LSN {
		return nil
	}
	history, err := d.History(ctx, end.Timeline)
	if err != nil {
		return err
	}
	branch := backups.Branch{Timeline: end.Timeline, History: history}
	var dir string
	defer func() { _ = d.user.removeAll(dir) }()
	err = d.user.Write(func() (err error) {
		// The socket's folder is in memory, so a full disk does not matter.
		if dir, err = os.MkdirTemp(d.cfg.SocketDir, "wal-"); err != nil {
			return err
		}
		for at := from - from%segmentSize; at < end.LSN && err == nil; at += segmentSize {
			link := backups.Segment{Timeline: end.Timeline, Start: at, Size: segmentSize}
			file := filepath.Join(d.cfg.DataDir, "pg_wal", branch.SegmentAt(at, segmentSize).Name())
			if exists(file) { // pg_waldump takes the segment size from any one of the links
				err = os.Symlink(file, filepath.Join(dir, link.Name()))
			}
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("link WAL segments: %w", err)
	}
	return d.dump(ctx, dir, from, end, tz, feed)
}

// dump runs pg_waldump on the segments in dir, and passes its output to feed.
func (d *DataDir) dump(ctx context.Context, dir string, from wal.LSN, end wal.Position, tz string, feed func([]byte) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	out := writerFunc(func(text []byte) {
		if err := feed(text); err != nil {
			cancel(err)
		}
	})
	_, err := d.user.Run(ctx, command.Op{
		Label: "read WAL",
		Argv: []string{d.cfg.bin("pg_waldump"), "--path=" + dir, fmt.Sprintf("--timeline=%d", end.Timeline),
			"--start=" + from.String(), "--end=" + end.LSN.String(),
			"--rmgr=Heap", "--rmgr=Heap2", "--rmgr=Transaction", "--rmgr=Sequence", "--rmgr=LogicalMessage", "--rmgr=Standby"},
		Env: []string{tz},
		Out: out,
	})
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	if err != nil && strings.Contains(err.Error(), "could not find a valid record after") {
		return nil // the range is only the unused end of a page
	}
	return err
}

// writerFunc is an io.Writer that never fails.
type writerFunc func([]byte)

func (f writerFunc) Write(p []byte) (int, error) {
	f(p)
	return len(p), nil
}
