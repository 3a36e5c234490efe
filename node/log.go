package node

import (
	"bufio"
	"cmp"
	"compress/gzip"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

// Logger returns a daemon's logger for the host under root. Unlike OpenMember, it cannot fail.
func Logger(root, component string) *slog.Logger {
	h := &Host{Layout: config.Paths(root)}
	record, _ := LoadRecord(h.Layout.Membership()) // only for the name
	return h.logger().With("component", component, "node", record.Node.Name)
}

// logger writes to cluster.log and to standard error. If standard error is the journal, it writes
// to journald instead, with one field for each attribute: NODE, COMPONENT, EPOCH, EVENT and so on.
// Debug lines never go to cluster.log, which other nodes can read.
func (h *Host) logger() *slog.Logger {
	level := slog.LevelInfo
	if os.Getenv("UNDERSTUDY_DEBUG") == "1" {
		level = slog.LevelDebug
	}
	var out slog.Handler = slog.NewTextHandler(logs.Spooled(os.Stderr), &slog.HandlerOptions{Level: level})
	if journal, ok := services.JournaldHandler(level); ok {
		out = journal
	}
	if file := h.logFile(); file != nil {
		out = slog.NewMultiHandler(out, slog.NewTextHandler(logs.Spooled(file), nil))
	}
	return logs.CutValues(slog.New(out), maxValueBytes)
}

// maxValueBytes limits each value in the log. It fits a stack trace.
const maxValueBytes = 16 << 10

// logFile opens cluster.log, or returns nil if it is not writable. That is the case for
// postgres-helper on a real host, because PostgreSQL's user is not in the group understudy.
func (h *Host) logFile() io.Writer {
	if err := os.MkdirAll(h.Layout.Log, 0o755); err != nil {
		return nil
	}
	// Every daemon can put a link there, and some have capabilities that the others lack.
	const flags = os.O_APPEND | os.O_CREATE | os.O_WRONLY | syscall.O_NOFOLLOW
	f, err := os.OpenFile(filepath.Join(h.Layout.Log, "cluster.log"), flags, 0o660)
	if err != nil {
		return nil
	}
	return f
}

// maxLogBytes limits the result of Logs. It keeps the newest lines.
const maxLogBytes = 16 << 20

// Logs returns the lines of cluster.log and of its rotated copies in a span of time, oldest first.
func (h *Host) Logs(since, until time.Time) ([]string, error) {
	files, err := filepath.Glob(filepath.Join(h.Layout.Log, "cluster.log*"))
	if err != nil {
		return nil, err
	}
	written := map[string]time.Time{}
	for _, file := range files {
		if info, err := os.Lstat(file); err == nil && info.Mode().IsRegular() && !info.ModTime().Before(since) {
			written[file] = info.ModTime()
		}
	}
	lines, size := []string{}, 0
	// logrotate counts from the newest copy: cluster.log, cluster.log.1, ... cluster.log.14.gz.
	for _, file := range slices.SortedFunc(maps.Keys(written), func(a, b string) int { return cmp.Or(len(b)-len(a), strings.Compare(b, a)) }) {
		if err := eachLine(file, func(line string) {
			if at, ok := LogTime(line); ok && !at.Before(since) && !at.After(until) {
				lines = append(lines, line)
				for size += len(line); size > maxLogBytes; lines = lines[1:] {
					size -= len(lines[0])
				}
			}
		}); err != nil {
			return nil, fmt.Errorf("read %s: %w", file, err)
		}
	}
	return lines, nil
}

// LogTime returns the time of a line of cluster.log.
func LogTime(line string) (time.Time, bool) {
	first, _, _ := strings.Cut(line, " ")
	at, err := time.Parse("time="+time.RFC3339Nano, first)
	return at, err == nil
}

func eachLine(file string, do func(string)) error {
	// Root reads it, and every daemon can still replace it with a link or a FIFO.
	f, err := os.OpenFile(file, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	var text io.Reader = f
	if strings.HasSuffix(file, ".gz") {
		if text, err = gzip.NewReader(f); err != nil {
			return err
		}
	}
	lines := bufio.NewScanner(text)
	for lines.Buffer(nil, maxLogBytes); lines.Scan(); {
		do(lines.Text())
	}
	return lines.Err()
}
