package pgrepl

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// walRange is a range of WAL on one timeline.
type walRange struct {
	timeline wal.Timeline
	from, to wal.LSN
}

// walRanges splits the WAL between from and end by timeline.
func walRanges(h wal.History, from wal.LSN, end wal.Position) (list []walRange) {
	for _, f := range append(h, wal.Fork{Timeline: end.Timeline, LSN: end.LSN}) {
		if to := min(f.LSN, end.LSN); to > from {
			list = append(list, walRange{f.Timeline, from, to})
			from = to
		}
	}
	return list
}

// scan returns the transactions that committed between after and end. It starts to read at back if
// that is earlier, because a transaction may write before that LSN and commit after it.
func (d *DataDir) scan(ctx context.Context, back, after wal.LSN, end wal.Position) (*divergence.Scan, error) {
	if back == 0 || back > after {
		back = after
	}
	scan := &divergence.Scan{After: after}
	return scan, d.readWAL(ctx, back, end, scan.Line)
}

// readWAL calls line for each line that pg_waldump prints between from and end, until line fails.
func (d *DataDir) readWAL(ctx context.Context, from wal.LSN, end wal.Position, line func(string) error) error {
	history, err := d.History(ctx, end.Timeline)
	if err != nil {
		return err
	}
	for _, piece := range walRanges(history, from, end) {
		if err := d.dump(ctx, piece, line); err != nil {
			return err
		}
	}
	return nil
}

// dump runs pg_waldump and calls line for each line of its output.
func (d *DataDir) dump(ctx context.Context, piece walRange, line func(string) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	out := &lines{each: func(text string) {
		if err := line(text); err != nil {
			cancel(err)
		}
	}}
	_, err := d.user.Run(ctx, command.Op{
		Label: "read WAL",
		Argv: []string{d.cfg.bin("pg_waldump"), "--path=" + filepath.Join(d.cfg.DataDir, "pg_wal"), fmt.Sprintf("--timeline=%d", piece.timeline),
			"--start=" + piece.from.String(), "--end=" + piece.to.String(),
			"--rmgr=Heap", "--rmgr=Heap2", "--rmgr=Transaction", "--rmgr=Sequence", "--rmgr=LogicalMessage", "--rmgr=Standby"},
		Env: []string{"TZ=UTC"}, // it prints commit times in the host's time zone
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

// lines is an io.Writer that calls each for every complete line.
type lines struct {
	each    func(string)
	partial string
}

func (l *lines) Write(p []byte) (int, error) {
	text := l.partial + string(p)
	for {
		line, rest, ok := strings.Cut(text, "\n")
		if !ok {
			l.partial = text
			return len(p), nil
		}
		l.each(line)
		text = rest
	}
}
