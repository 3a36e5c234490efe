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
	send := func(timeout time.Duration, notices ...alert.Notice) error {
		log.Reset()
		hook := All(config.Alerts{Hooks: []string{path}, HookTimeout: timeout}, slog.New(slog.NewTextHandler(&log, nil)))[0]
		return hook.Send(t.Context(), alert.Message{Events: notices})
	}
	next := alert.Notice{Name: alert.ClearAlarm, Active: "a", Standby: "b"}
	for _, c := range []struct {
		first   string
		timeout time.Duration
		want    []string
	}{
		{alert.RaiseAlarm, time.Hour, []string{"exit status 3", `output="got ClearAlarm a b"`}},
		{alert.Failover, time.Second, []string{"killed after 1s", "event=ClearAlarm"}}, // which a slow machine kills too
	} {
		if err := send(c.timeout, alert.Notice{Name: c.first}, next); err != nil {
			t.Fatal(err)
		}
		for _, want := range c.want {
			if !strings.Contains(log.String(), want) {
				t.Errorf("the log lacks %q:\n%s", want, &log)
			}
		}
	}
	if err := send(time.Hour, alert.Notice{Name: alert.Test}); err == nil {
		t.Error("a test of a hook that fails succeeds")
	}
	if os.Remove(path); send(time.Hour, next) == nil {
		t.Error("a hook that cannot start is not tried again")
	}
}

func TestHookThatLeavesAChildSucceeds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "hook")
	// The child keeps the hook's output open, and ends when nobody reads that.
	if err := os.WriteFile(path, []byte("#!/bin/sh\nwhile echo; do sleep 0.1; done &\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	hook := All(config.Alerts{Hooks: []string{path}, HookTimeout: time.Hour}, slog.New(slog.DiscardHandler))[0]
	if err := hook.Send(t.Context(), alert.Message{Events: []alert.Notice{{Name: alert.Test}}}); err != nil {
		t.Error(err)
	}
}

func TestErrorOfAWebhookHidesItsURL(t *testing.T) {
	c := All(config.Alerts{Webhooks: []config.Webhook{{URL: "http://127.0.0.1:1/s3cret"}}}, nil)[0]
	if err := c.Send(t.Context(), alert.Message{}); err == nil || strings.Contains(c.Name+err.Error(), "s3cret") {
		t.Errorf("%s: %v", c.Name, err)
	}
}
