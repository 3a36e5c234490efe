package logs

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestCutList(t *testing.T) {
	items := []string{"a", "b", "c"}
	for limit, want := range map[int]string{1: "a, 2 more", 3: "a, b, c"} {
		if got := strings.Join(CutList(items, limit), ", "); got != want || items[1] != "b" {
			t.Errorf("with the limit %d: got %q of %q, want %q", limit, got, items, want)
		}
	}
}

func TestLinesAreCutAndCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := Throttle(CutValues(slog.New(slog.NewTextHandler(&out, nil)), 4), 1)
		for range 11 {
			log.With("node", "a").Info("no", "peer", "abcäd")
			time.Sleep(time.Second)
		}
		const line = ` level=INFO msg=no node=a peer="abc... (2 more bytes)"`
		if strings.Count(out.String(), "\n") != 2 ||
			!strings.Contains(out.String(), line+"\n") || !strings.HasSuffix(out.String(), line+" dropped=9\n") {
			t.Errorf("got %s, want twice %s", &out, line)
		}
	})
}
