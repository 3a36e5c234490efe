package handlerrunner

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// scriptedHelper gives its observations in order, and repeats the last. It cannot stop a server.
type scriptedHelper struct {
	Postgres
	seen  []cluster.Database
	found int // the PID that StopServer returns
	stops int
}

func (s *scriptedHelper) Observe(context.Context) (cluster.Database, error) {
	db := s.seen[0]
	if len(s.seen) > 1 {
		s.seen = s.seen[1:]
	}
	return db, nil
}

func (s *scriptedHelper) StopServer(context.Context, time.Duration) (int, error) {
	s.stops++
	return s.found, errors.New("failed")
}

// inactiveUnits has a unit that does not run.
type inactiveUnits struct {
	activatingUnits
	owns cluster.Tri
}

func (u *inactiveUnits) Owns(context.Context, string, int) (cluster.Tri, error) { return u.owns, nil }

func TestServerOutsideItsUnit(t *testing.T) {
	silent, none := cluster.Database{}, cluster.Database{Complete: cluster.Yes}
	server := cluster.Database{Complete: cluster.Yes, PID: 7}
	for name, c := range map[string]struct {
		seen            []cluster.Database
		owns            cluster.Tri
		found, stops    int
		outside, fenced bool
	}{
		"it does not answer":        {seen: []cluster.Database{server}, owns: cluster.No, outside: true, stops: 1},
		"the helper falls silent":   {seen: []cluster.Database{server, server, silent}, owns: cluster.No, outside: true, stops: 1},
		"only the fence finds it":   {seen: []cluster.Database{none}, found: 7, stops: 1},
		"the unit starts or stops":  {seen: []cluster.Database{server}, stops: 1, fenced: true},
		"the unit has just stopped": {seen: []cluster.Database{server, none}, owns: cluster.No, stops: 1, fenced: true},
		"an earlier helper":         {seen: []cluster.Database{none}, stops: 1, fenced: true},
		"a silent helper":           {seen: []cluster.Database{silent}, fenced: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // on a real clock, a slow fence also sends a signal
				helper := &scriptedHelper{seen: c.seen, found: c.found}
				d := &localDatabase{Options: &Options{Kind: cluster.Manager, Postgres: helper,
					Units: &inactiveUnits{owns: c.owns}, Log: slog.New(slog.DiscardHandler)}}
				for range 2 {
					// The driver releases the lock if the server does not run.
					db := d.observe(t.Context())
					if outside := d.outsidePID.Load() != 0; outside != c.outside || outside && db.Running == cluster.No {
						t.Errorf("outside: %t, want %t; running: %v", outside, c.outside, db.Running)
					}
				}
				if err := d.fence(t.Context(), time.Second); (err == nil) != c.fenced || helper.stops != c.stops {
					t.Errorf("the fence has called the helper %d times, and returned %v", helper.stops, err)
				}
			})
		})
	}
}
