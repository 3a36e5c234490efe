package cluster

import (
	"fmt"
	"strings"
	"time"
	_ "time/tzdata"

	"github.com/robfig/cron/v3"
)

// Schedule says when something repeats.
type Schedule interface {
	// Next returns the first time after t.
	Next(t time.Time) time.Time
}

// ParseSchedule reads the five fields of a crontab line, or a short form such as "@daily" or
// "@every 15m". Times are in UTC, so that all nodes agree, unless the text begins with a zone such
// as "TZ=Europe/Berlin ".
func ParseSchedule(text string) (Schedule, error) {
	full := text
	if !strings.HasPrefix(text, "TZ=") {
		full = "TZ=UTC " + text
	}
	schedule, err := cron.ParseStandard(full + " ") // it panics if no space follows the zone
	if err == nil && schedule.Next(time.Unix(0, 0)).IsZero() {
		err = fmt.Errorf("no day has this date")
	}
	// Nodes of the former version could not read a schedule with the weekday 7.
	if err != nil && strings.Contains(err.Error(), "above maximum (6)") {
		err = fmt.Errorf("the weekdays are 0 to 6; write Sunday as 0, and 5-7 as 5,6,0")
	}
	if err != nil {
		return nil, fmt.Errorf("%q is not a schedule like \"30 2 * * *\" or \"@every 15m\": %w", text, err)
	}
	const allHours = 1<<24 - 1
	if spec, ok := schedule.(*cron.SpecSchedule); ok && spec.Hour&allHours != allHours {
		zone := spec.Location
		spec.Location = time.UTC
		return wallClock{spec, zone}, nil
	}
	return schedule, nil
}

// wallClock runs a fixed time of the day once, also on the two days on which the clocks change.
type wallClock struct {
	utc  Schedule
	zone *time.Location
}

func (w wallClock) Next(t time.Time) time.Time {
	in := func(t time.Time, zone *time.Location) time.Time {
		return time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), t.Second(), 0, zone)
	}
	// A time in a skipped hour runs an hour later, so the clock may have passed it.
	for wall := in(t.In(w.zone), time.UTC).Add(-time.Hour); ; {
		wall = w.utc.Next(wall)
		next := in(wall, w.zone)
		if early := wall.Sub(in(next, time.UTC)); early > 0 { // in a skipped hour, west of UTC
			next = next.Add(early)
		}
		if next.After(t) || wall.IsZero() {
			return next
		}
	}
}
