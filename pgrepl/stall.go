package pgrepl

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// A standby accepts sessions only after WAL has told it which transactions are open. It cannot
// learn that while one with more than 64 subtransactions is open, so it waits for later WAL. A
// crashed primary writes none. We call such a server stalled.

var startupTitle = regexp.MustCompile(`startup +(?:recovering|waiting for) ([0-9A-F]{8})([0-9A-F]{8})([0-9A-F]{8})`)

// observeStartup describes a server that accepts no sessions yet, from the titles of its processes.
// It returns the start of the WAL segment that the server replays, or zero. isIdle reports that
// replay sleeps and no WAL arrives.
func (m *Monitor) observeStartup() (at wal.Position, isIdle bool) {
	streams := false
	for pid, title := range m.data.children() {
		streams = streams || m.isStreaming(pid, title)
		if m := startupTitle.FindStringSubmatch(title); m != nil {
			const segmentSize = 16 << 20 // the default; another size still shows progress
			at = wal.Position{Timeline: timelineOf(m[1]), LSN: lsnOrZero(m[2]+"/0") + lsnOrZero("0/"+m[3])*segmentSize}
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
			isIdle = strings.Contains(string(status), "\nState:\tS")
		}
	}
	return at, isIdle && !streams
}

// connectedAfter is the age at which a WAL receiver must have connected. See tcp_user_timeout.
const connectedAfter = 6 * time.Second

// isStreaming reports whether a process is a WAL receiver that streams. Its title says so only once
// it has received new WAL. Until then it looks like one that still connects.
func (m *Monitor) isStreaming(pid int, title string) bool {
	if !strings.HasSuffix(title, "walreceiver") {
		return strings.Contains(title, "walreceiver streaming")
	}
	return m.receiver.oldest(pid) > connectedAfter
}

// newestTimeline returns the highest timeline that has a history file.
func (d *DataDir) newestTimeline() (wal.Timeline, error) {
	files, err := d.historyFiles()
	if err != nil || len(files) == 0 {
		return 1, err
	}
	return timelineOf(strings.TrimSuffix(filepath.Base(files[len(files)-1]), ".history")), nil
}

// Recover runs crash recovery on a stopped server. That ends the open transactions and appends a
// checkpoint, so that the server no longer stalls as a standby.
//
// Only the node that has created the timeline may append to it. Recover refuses if the directory
// knows a later one. It is safe to interrupt and to repeat.
func (s *Setup) Recover(ctx context.Context, own wal.Timeline) (err error) {
	defer wrap(&err, "run crash recovery")
	unlock, err := s.data.lock()
	if err != nil {
		return err
	}
	defer unlock()
	newest, err := s.data.newestTimeline()
	switch {
	case err != nil:
		return err
	case s.data.postmaster() != 0:
		return ErrRunning
	case newest != own || !s.data.Complete():
		return fmt.Errorf("the data directory is not a complete copy that ends on timeline %d", own)
	}
	// The server's unit creates the file again.
	if err := s.user.remove(filepath.Join(s.cfg.DataDir, standbySignal)); err != nil {
		return err
	}
	_, err = s.singleUser(ctx, "select")
	return err
}
