package pgrepl_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
)

// A standby has received a segment, and loses it before replay gets there.
func TestDamagedWALPreventsPromotion(t *testing.T) {
	t.Parallel()
	a, b := newPair(t, "127.10.9.171", "127.10.9.172")
	b.sql(t, "select pg_wal_replay_pause()")
	waitFor(t, "replay pauses", func() bool { return b.Monitor.Observe(t.Context()).ReplayPaused })
	a.sql(t, "create table notes (n int)")
	a.sql(t, "select pg_switch_wal()")
	a.sql(t, "insert into notes select generate_series(1, 1000)")
	file := filepath.Join(b.Instance.DataDir, "pg_wal", a.query(t, "select pg_walfile_name(pg_current_wal_lsn())"))
	end := a.Monitor.Observe(t.Context()).Position.LSN
	waitFor(t, "the WAL arrives", func() bool { return b.Monitor.Observe(t.Context()).Position.LSN >= end })
	_, err := b.Replication.Detach(ctxOf(t))
	must(t, err)

	must(t, os.Rename(file, file+".away"))
	if at, err := b.Replication.Promote(ctxOf(t)); !errors.Is(err, pgrepl.ErrDamagedWAL) {
		t.Fatalf("promotion without a segment: at %s, error %v", at, err)
	}

	// The segment's first record now seems to reach beyond the end of WAL, as a torn one does.
	const firstRecord = 40
	f, err := os.OpenFile(file+".away", os.O_RDWR, 0)
	must(t, err)
	defer f.Close()
	length := make([]byte, 4)
	_, err = f.ReadAt(length, firstRecord)
	must(t, err)
	_, err = f.WriteAt([]byte{2, 2, 2, 2}, firstRecord)
	must(t, errors.Join(err, os.Rename(file+".away", file)))
	if err := b.Replication.SkipTimelines(ctxOf(t), 1); !errors.Is(err, pgrepl.ErrDamagedWAL) {
		t.Fatalf("skipping a timeline with a damaged record: error %v", err)
	}

	_, err = f.WriteAt(length, firstRecord)
	must(t, err)
	waitFor(t, "replay continues", func() bool { return b.Monitor.Observe(t.Context()).Replayed >= end })
	_, err = b.Replication.Promote(ctxOf(t))
	must(t, err)
	if got := b.query(t, "select count(*)::text from notes"); got != "1000" {
		t.Errorf("the repaired standby has %s rows, want 1000", got)
	}
}
