package api

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
)

func TestATriedPortLogsNothing(t *testing.T) {
	var text strings.Builder
	log := newErrorLog(slog.New(slog.NewTextHandler(&text, nil)))
	fmt.Fprintln(log, "http: TLS handshake error from 10.0.0.2:4000: EOF")
	if text.Len() > 0 {
		t.Errorf("logged %s", &text)
	}
}
