package handlerrunner

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestTimeoutIsNamed(t *testing.T) {
	var r replayProgress
	for timeout, want := range map[time.Duration]string{
		time.Millisecond: "timed out after 1ms without progress: context canceled",
		time.Hour:        "context canceled",
	} {
		ctx, cancel := r.withTimeout(t.Context(), timeout)
		if timeout < time.Hour {
			<-ctx.Done()
		}
		cancel()
		if got := withCause(ctx, ctx.Err()).Error(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestReplayHangs(t *testing.T) {
	for name, change := range map[string]func(*cluster.Database){
		"hangs":           func(*cluster.Database) {},
		"advances":        func(db *cluster.Database) { db.Replayed++ },
		"has no WAL left": func(db *cluster.Database) { db.Position.LSN = db.Replayed },
		"is blocked":      func(db *cluster.Database) { db.ReplayBlocked = true },
		"gets no stream":  func(db *cluster.Database) { db.Streaming = false },
	} {
		synctest.Test(t, func(t *testing.T) {
			var r replayProgress
			db := cluster.Database{Running: cluster.Yes, Streaming: true, Replayed: 100}
			db.Position.LSN = db.Replayed
			r.observe(db)
			time.Sleep(time.Hour)
			r.observe(db)
			db.Position.LSN = 200
			if r.observe(db); r.hangs() {
				t.Error("replay hangs as soon as WAL arrives after an idle hour")
			}
			time.Sleep(replayHangsAfter + tick)
			change(&db)
			if r.observe(db); r.hangs() != (name == "hangs") {
				t.Errorf("replay %s, and hangs returns %t", name, r.hangs())
			}
		})
	}
}

// An observation that fails, as on a busy host, must neither end the alarm nor mislead an election.
func TestHangOutlastsAFailedObservation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r replayProgress
		db := cluster.Database{Running: cluster.Yes, Streaming: true, Replayed: 100}
		db.Position.LSN = 200
		r.observe(db)
		time.Sleep(replayHangsAfter + tick)
		r.observe(db)
		if r.observe(cluster.Database{}); !r.hangs() {
			t.Error("the hang is forgotten")
		}
		db.Replayed++
		if r.observe(db); r.hangs() {
			t.Error("replay advances, and still hangs")
		}
	})
}
