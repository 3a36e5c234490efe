package handlerrunner

import (
	"testing"
	"time"
)

func TestTimeoutIsNamed(t *testing.T) {
	var r replayProgress
	for timeout, want := range map[time.Duration]string{
		time.Millisecond: "timed out after 1ms without progress: context canceled",
		time.Hour:        "context canceled",
	} {
		ctx, cancel := r.withTimeout(t.Context(), timeout)
		if timeout < time.Hour {
			<-ctx.Done()
		}
		cancel()
		if got := withCause(ctx, ctx.Err()).Error(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
