package backups

import (
	"strings"
	"testing"
	"time"
)

// No backup follows a gap by itself, so an alarm must ask for one.
func TestGapWhileDatabaseIsOff(t *testing.T) {
	now := time.Now()
	s := State{Since: now.Add(-3 * time.Hour), Archive: Archive{Gap: now.Add(-time.Hour)},
		Schedules: map[Task]string{Database: Off, Files: Off, WAL: Off, Drill: Off}}
	for age, want := range map[time.Duration]bool{2 * time.Hour: true, time.Minute: false} {
		s.Runs = map[Task]Run{Database: {Succeeded: now.Add(-age)}}
		if got := s.Report(true, now).Problem; strings.Contains(got, "gap") != want {
			t.Errorf("with a backup from %s ago, the problem is %q", age, got)
		}
	}
}
