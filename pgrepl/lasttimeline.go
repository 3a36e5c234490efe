package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// reachLastTimeline prepares a stopped standby for a start as a primary. Crash recovery stays on
// the timeline in pg_control, and a standby updates that only when it writes a page. After a power
// cut, it would lose all commits since a recent promotion.
//
// It then deletes the history files of later timelines. Once the server has written WAL beyond
// their fork, it could not start as a standby of a new cluster. It is idempotent.
func (d *DataDir) reachLastTimeline(ctx context.Context) error {
	if err := d.checkCopyFinished(); err != nil {
		return err
	}
	control, err := d.ControlData(ctx)
	if err != nil {
		return err
	}
	partial, err := d.partialForks(ctx, control.Timeline)
	if err != nil {
		return err
	}
	if err := d.user.remove(partial...); err != nil {
		return err
	}
	files, err := d.historyFiles()
	if err != nil {
		return err
	}
	unreached := above(files, max(control.Timeline, control.MinRecoveryEnd.Timeline))
	for _, file := range slices.Backward(unreached) {
		timeline := timelineOf(filepath.Base(file)[:8])
		if len(segmentsOf(filepath.Dir(file), timeline)) == 0 {
			continue
		}
		history, err := d.History(ctx, timeline)
		if err != nil {
			return err
		}
		if history.Contains(timeline, wal.Position{Timeline: control.Timeline, LSN: control.Checkpoint}) &&
			(control.MinRecoveryEnd.LSN == 0 || history.Contains(timeline, control.MinRecoveryEnd)) {
			return d.replayAndPromote(ctx, timeline)
		}
	}
	// A killed replayAndPromote may have left the signal.
	return d.user.remove(append(unreached, filepath.Join(d.cfg.DataDir, recoverySignal))...)
}

// replayAndPromote replays pg_wal to the end of a timeline, and leaves a cleanly stopped primary.
// Archive recovery needs a restore_command, so it gets one that finds nothing.
func (d *DataDir) replayAndPromote(ctx context.Context, timeline wal.Timeline) error {
	dir := d.cfg.DataDir
	if err := errors.Join(d.user.writeFile(filepath.Join(dir, recoverySignal), "", 0o600), d.user.remove(filepath.Join(dir, standbySignal))); err != nil {
		return err
	}
	argv := []string{d.cfg.bin("postgres"), "--single", "-D", dir, "-c", "config_file=" + d.cfg.ConfigFile}
	for _, set := range slices.Concat(required, []setting{
		{"restore_command", "false"}, {"recovery_target_timeline", fmt.Sprint(uint32(timeline))}, {"hot_standby", "off"},
		{"logging_collector", "off"}, {"log_destination", "stderr"},
	}) {
		argv = append(argv, "-c", set.name+"="+set.value)
	}
	_, err := d.user.Run(ctx, command.Op{Label: "replay the last timeline", Argv: append(argv, "postgres")})
	return errors.Join(err, d.user.remove(filepath.Join(dir, recoverySignal)))
}
