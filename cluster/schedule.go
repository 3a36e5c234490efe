package cluster

import (
	"fmt"
	"strings"
	"time"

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
	if err != nil {
		return nil, fmt.Errorf("%q is not a schedule like \"30 2 * * *\" or \"@every 15m\": %w", text, err)
	}
	return schedule, nil
}
