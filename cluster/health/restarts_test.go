package health

import "testing"

func TestWhenADaemonKeepsCrashing(t *testing.T) {
	const unread = -1
	for name, c := range map[string]struct {
		counts []int // one for each period
		want   bool
	}{
		"three periods with a restart":   {[]int{0, 1, 2, 3}, false},
		"four periods with a restart":    {[]int{0, 1, 2, 3, 4}, true},
		"one burst":                      {[]int{0, 50, 50, 50, 50}, false},
		"restarts before the first read": {[]int{7, 8, 9, 10}, false},
		"four within ten periods":        {[]int{0, 1, 1, 1, 2, 2, 2, 3, 3, 3, 4}, true},
		"four within eleven periods":     {[]int{0, 1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 4}, false},
		"a reset is no restart":          {[]int{5, 6, 7, 8, 0}, false},
		"restarts after a reset":         {[]int{5, 6, 7, 0, 1, 2}, true},
		"a failed read keeps the count":  {[]int{0, 1, 2, 3, unread, 3}, false},
		"a restart during a failed read": {[]int{0, 1, 2, 3, unread, 4}, true},
		"failed reads age the history":   {[]int{0, 1, 2, 3, 4, 4, 4, 4, 4, 4, 4, unread}, false},
	} {
		var r Restarts
		for _, count := range c.counts {
			r = r.Next(count, count != unread)
		}
		if got := r.KeepsCrashing(); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
