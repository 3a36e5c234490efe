package cluster_test

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestParseSchedule(t *testing.T) {
	now := time.Date(2026, 12, 24, 12, 0, 0, 0, time.FixedZone("far east", 11*3600))
	for text, want := range map[string]string{
		"30 2 * * *": "12-24 02:30", "TZ=Europe/Berlin 30 2 * * *": "12-24 01:30", "@every 15m": "12-24 01:15", "0 4 * * SUN": "12-27 04:00",
		"": "", "often": "", "TZ=": "", "TZ=UTC": "", "TZ=Mars @daily": "", "0 0 30 2 *": "", "* * * * * *": "",
	} {
		got := ""
		if schedule, err := cluster.ParseSchedule(text); err == nil {
			got = schedule.Next(now).UTC().Format("01-02 15:04")
		}
		if got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}

func TestWeekdaySevenGetsAdvice(t *testing.T) {
	for text, want := range map[string]bool{"0 4 * * 7": true, "TZ=UTC 0 4 * * 5-7": true, "0 24 * * 0": false} {
		if _, err := cluster.ParseSchedule(text); err == nil || strings.Contains(err.Error(), "Sunday") != want {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

func TestSchedulesRunOnceWhenClocksChange(t *testing.T) {
	for _, text := range []string{"TZ=Europe/Berlin 30 2 * * *", "TZ=America/Santiago 0 0 * * *"} {
		s, err := cluster.ParseSchedule(text)
		if err != nil {
			t.Fatal(err)
		}
		at := time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)
		for day := 2; day <= 365; day++ {
			if at = s.Next(at); at.YearDay() != day {
				t.Fatalf("%s: the run of day %d is at %s", text, day, at)
			}
		}
	}
}

func TestEachTimeInASkippedHourRuns(t *testing.T) {
	for text, day := range map[string]int{"TZ=Europe/Berlin 10,45 2 * * *": 29, "TZ=America/New_York 10,45 2 * * *": 8} {
		s, err := cluster.ParseSchedule(text)
		if err != nil {
			t.Fatal(err)
		}
		first := s.Next(time.Date(2026, 3, day, 0, 0, 0, 0, time.UTC))
		if second := s.Next(first); second.Sub(first) != 35*time.Minute {
			t.Errorf("%s: the run after %s is at %s", text, first, second)
		}
	}
}
