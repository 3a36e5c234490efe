package handlerrunner

import (
	"context"
	"log/slog"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// activatingUnits has a unit that never gets ready. systemd reports that it does not run.
type activatingUnits struct {
	Units
	stops int
}

func (*activatingUnits) Running(context.Context, string) (cluster.Tri, error) { return cluster.No, nil }
func (*activatingUnits) Start(context.Context, string) error                  { return nil }
func (u *activatingUnits) Stop(context.Context, string) error                 { u.stops++; return nil }

func TestAUnitThatIsStartingIsStopped(t *testing.T) {
	systemd := &activatingUnits{}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
	for i, run := range []bool{true, false, false, true, false} {
		if err := u.ensure(t.Context(), "worker", run); err != nil {
			t.Fatal(i, err)
		}
	}
	if systemd.stops != 2 {
		t.Errorf("%d stops, want one after each start", systemd.stops)
	}
}
