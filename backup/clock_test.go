package backup

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A clock was 30 days ahead during a backup of files. That backup is not the newest one.
func TestFindIgnoresTheFuture(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.2.1")
	r.saveDatabase(t)
	r.saveFiles(t, time.Now().Add(30*day))
	newest := time.Now().Add(time.Second).Truncate(time.Second)
	r.saveFiles(t, newest)

	p, err := r.Find(t.Context(), time.Time{}, nil)
	if must(t, err); !p.At.Equal(newest) {
		t.Errorf("latest is %s, want %s", p.At, newest)
	}
	p, err = r.Find(t.Context(), newest.Add(time.Second), nil)
	if must(t, err); p.After.ID != "" {
		t.Errorf("the files after the newest backup come from one of %s", p.After.At)
	}
}
