package channel

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// A hook that fails or hangs is logged, and the next notice still runs. test/e2e tests the
// channels that work.
func TestHookThatFailsOrHangs(t *testing.T) {
	path := filepath.Join(t.TempDir(), "hook")
	script := "#!/bin/sh\necho \"got $*\"\ncase $1 in Failover) sleep 600 & wait;; RaiseAlarm | Test) exit 3;; esac\n"
	if err := os.WriteFile(path, []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	var log bytes.Buffer
	send := All(config.Alerts{Hooks: []string{path}, HookTimeout: 3 * time.Second}, slog.New(slog.NewTextHandler(&log, nil)))[0].Send
	notices := []alert.Notice{{Name: alert.Failover}, {Name: alert.RaiseAlarm}, {Name: alert.ClearAlarm, Active: "a", Standby: "b"}}
	if err := send(t.Context(), alert.Message{Events: notices}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"killed after 3s", "exit status 3", `output="got ClearAlarm a b"`} {
		if !strings.Contains(log.String(), want) {
			t.Errorf("the log lacks %q:\n%s", want, &log)
		}
	}
	if err := send(t.Context(), alert.Message{Events: []alert.Notice{{Name: alert.Test}}}); err == nil {
		t.Error("a test of a hook that fails succeeds")
	}
	if os.Remove(path); send(t.Context(), alert.Message{Events: notices}) == nil {
		t.Error("a hook that cannot start is not tried again")
	}
}

func TestErrorOfAWebhookHidesItsURL(t *testing.T) {
	c := All(config.Alerts{Webhooks: []config.Webhook{{URL: "http://127.0.0.1:1/s3cret"}}}, nil)[0]
	if err := c.Send(t.Context(), alert.Message{}); err == nil || strings.Contains(c.Name+err.Error(), "s3cret") {
		t.Errorf("%s: %v", c.Name, err)
	}
}
