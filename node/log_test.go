package node

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/node/config"
)

func TestLogsSpanRotatedFiles(t *testing.T) {
	h := Host{Layout: config.Layout{Log: t.TempDir()}}
	for name, day := range map[string]int{"cluster.log.11.gz": 1, "cluster.log.10.gz": 2, "cluster.log.2.gz": 3, "cluster.log.1": 4, "cluster.log": 5} {
		text := fmt.Appendf(nil, "time=2020-01-0%dT12:00:00.000+01:00 day=%[1]d\nhalf a line\n", day)
		if strings.HasSuffix(name, ".gz") {
			var zipped bytes.Buffer
			w := gzip.NewWriter(&zipped)
			w.Write(text)
			w.Close()
			text = zipped.Bytes()
		}
		if err := os.WriteFile(filepath.Join(h.Layout.Log, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	lines, err := h.Logs(time.Date(2020, 1, 2, 0, 0, 0, 0, time.UTC), time.Date(2020, 1, 5, 0, 0, 0, 0, time.UTC))
	days := ""
	for _, line := range lines {
		days += line[len(line)-1:]
	}
	if days != "234" || err != nil {
		t.Errorf("got %q, %v; want the days 2 to 4", lines, err)
	}
}

// Every daemon can put a link there, and some open the log with CAP_DAC_OVERRIDE.
func TestLogFollowsNoLink(t *testing.T) {
	h, victim := Host{Layout: config.Layout{Log: t.TempDir()}}, filepath.Join(t.TempDir(), "victim")
	if err := os.Symlink(victim, filepath.Join(h.Layout.Log, "cluster.log")); err != nil {
		t.Fatal(err)
	}
	h.logger().Info("started")
	if _, err := os.Lstat(victim); err == nil {
		t.Error("the link's target was created")
	}
}

// Root reads the logs, and every daemon can put a link or a FIFO among them.
func TestLogsSkipLinksAndFIFOs(t *testing.T) {
	const own = "time=2020-01-01T12:00:00Z own"
	h, secret := Host{Layout: config.Layout{Log: t.TempDir()}}, filepath.Join(t.TempDir(), "secret")
	file := filepath.Join(h.Layout.Log, "cluster.log")
	check := func(err error) {
		t.Helper()
		lines, readErr := h.Logs(time.Time{}, time.Now())
		if err != nil || readErr != nil || len(lines) != 1 || lines[0] != own {
			t.Fatalf("got %q, %v, %v", lines, err, readErr)
		}
	}
	check(errors.Join(os.WriteFile(file, []byte(own), 0o600), os.WriteFile(secret, []byte("time=2020-01-01T12:00:00Z secret"), 0o600)))
	check(os.Symlink(secret, file+".1"))
	check(syscall.Mkfifo(file+".2", 0o600))
}

func TestLogCutsLongValues(t *testing.T) {
	h := Host{Layout: config.Layout{Log: t.TempDir()}}
	h.logger().With("node", "a").Info("failed", "error", fmt.Errorf("cause %s", strings.Repeat("x", 1<<20)), "epoch", 7)
	text, err := os.ReadFile(filepath.Join(h.Layout.Log, "cluster.log"))
	if err != nil || len(text) > 17<<10 || !bytes.Contains(text, []byte(`node=a error="cause x`)) || !bytes.HasSuffix(text, []byte(" epoch=7\n")) {
		t.Errorf("the log has %d bytes: %.200s; %v", len(text), text, err)
	}
}

func TestDebugLinesNeedAVariableAndStayOutOfTheFile(t *testing.T) {
	h := Host{Layout: config.Layout{Log: t.TempDir()}}
	for value, want := range map[string]bool{"": false, "1": true} {
		t.Setenv("UNDERSTUDY_DEBUG", value)
		if got := h.logger().Enabled(t.Context(), slog.LevelDebug); got != want {
			t.Errorf("with %q: got %v", value, got)
		}
		h.logger().Debug("detail")
	}
	if text, err := os.ReadFile(filepath.Join(h.Layout.Log, "cluster.log")); err != nil || len(text) > 0 {
		t.Errorf("cluster.log has %q, %v", text, err)
	}
}

// A full pipe blocks a write as a hung disk does.
func TestHungLogBlocksNoCaller(t *testing.T) {
	h := Host{Layout: config.Layout{Log: t.TempDir()}}
	path := filepath.Join(h.Layout.Log, "cluster.log")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	pipe, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer pipe.Close()
	_ = pipe.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	filled, _ := pipe.Write(make([]byte, 2<<20))
	logged := make(chan struct{})
	go func() {
		log := h.logger()
		log.Info("first")
		log.Info("second")
		close(logged)
	}()
	select {
	case <-logged:
	case <-time.After(10 * time.Second):
		t.Fatal("the logger waits for its file")
	}
	text := bufio.NewReader(pipe)
	_, _ = text.Discard(filled)
	for _, want := range []string{"msg=first", "msg=second"} {
		if line, _ := text.ReadString('\n'); !strings.Contains(line, want) {
			t.Errorf("got %q after the disk has recovered; want %s", line, want)
		}
	}
}
