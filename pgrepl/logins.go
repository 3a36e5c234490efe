package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// loginInterval is the time from one test login to the next. Each has connectTimeout.
	loginInterval = 10 * time.Second
	// maxFailedLogins is how many may fail in a row. An overloaded server must not fail over.
	maxFailedLogins = 7
)

// loginWatch notices a server that admits no new session, as when its postmaster hangs. Open
// sessions still answer then, and the kernel still accepts connections.
type loginWatch struct {
	interval time.Duration

	mu       sync.Mutex
	next     time.Time // no login begins before
	failures int
	err      error // of the last login
}

// check starts a login in the background if one is due. It fails if the last ones have failed.
func (w *loginWatch) check(s *sessions, loginsWait func(context.Context) (bool, error)) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if now := time.Now(); now.After(w.next) {
		w.next = now.Add(w.interval)
		go w.login(s, loginsWait)
	}
	if w.failures < maxFailedLogins {
		return nil
	}
	return fmt.Errorf("the server admits no new session: %v", w.err) //nolint:errorlint // the cause must not hide this text
}

func (w *loginWatch) login(s *sessions, loginsWait func(context.Context) (bool, error)) {
	ctx, cancel := context.WithTimeout(context.Background(), w.interval)
	defer cancel()
	c, err := s.connect(ctx)
	if err == nil {
		discard(c)
	}
	isLocked := false
	if errors.Is(err, context.DeadlineExceeded) {
		ask, cancel := context.WithTimeout(context.Background(), connectTimeout)
		defer cancel()
		isLocked, _ = loginsWait(ask) // without an answer, the failure counts
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.failures, w.err = w.failures+1, err; err == nil || isFull(err) || isLocked {
		w.failures = 0
	}
}

// forget is for a server that has stopped. The next one gets a new count.
func (w *loginWatch) forget() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = 0
}

// HasStoppedLogins reports whether a standby admits no new session any more, as when systemd-logind
// has removed its shared memory. It still confirms commits, but answers no election. Call it with
// each observation, including PID.
//
// It judges only a postmaster that has once answered as a standby. So a fault that a restart does
// not cure causes only one restart.
func (m *Monitor) HasStoppedLogins(o Observation) bool {
	pid := int64(o.PID)
	switch {
	case o.Primary == cluster.Yes: // Query fails there
		m.standbyPID.Store(0)
	case o.Primary == cluster.No && m.standbyPID.Swap(pid) != pid:
		m.logins.forget()
	}
	return pid != 0 && pid == m.standbyPID.Load() && m.logins.check(m.sessions, m.LoginsWait) != nil
}

// LoginsWait reports whether a login over the local socket waits for a lock, which can only be one
// on a catalog. It reads the titles of the server's processes, because pg_locks would wait too.
func (d *DataDir) LoginsWait(context.Context) (bool, error) {
	for _, title := range d.children() {
		if strings.HasSuffix(title, " [local] authentication waiting") || strings.HasSuffix(title, " [local] startup waiting") {
			return true, nil
		}
	}
	return false, nil
}

// endSenderLogins terminates the walsenders whose clients have not logged in yet, and waits
// until one has ended. It finds them by their titles, because no view shows them before
// PostgreSQL 18. A login that waits for a lock has another title, and stays.
func (d *DataDir) endSenderLogins(ctx context.Context) {
	var pids []int
	for pid, title := range d.children() {
		if strings.Contains(title, ": walsender ") && strings.HasSuffix(title, " authentication") && d.terminate(pid) == nil {
			pids = append(pids, pid)
		}
	}
	if len(pids) == 0 {
		return
	}
	d.cfg.Logger.Warn("terminated unfinished logins, because they used up max_wal_senders", "logins", len(pids))
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_ = wait.Until(ctx, pollInterval, func() (bool, error) { // the next login reports a failure
		return slices.ContainsFunc(pids, func(pid int) bool { return !d.isOurs(pid) }), nil
	})
}

// remoteOrLocal matches the client's address in the title of a session's process.
var remoteOrLocal = regexp.MustCompile(` (\[local\]|\S+\(\d+\))( |$)`)

// titlePrefix returns what all titles of a standby begin with. That includes cluster_name, which
// may be any text. A session's title ends with its activity, so none passes for the background
// writer's.
func titlePrefix(titles map[int]string) string {
	for _, title := range titles {
		if prefix, ok := strings.CutSuffix(title, "background writer"); ok {
			return prefix
		}
	}
	return ""
}

// freeLockTable terminates the sessions on a standby whose lock table is full, as from leaked
// advisory locks. Such a server admits no login, so it would answer no election. No view can show
// which session has the locks. A primary is left alone: it fails over if that state lasts.
func (d *DataDir) freeLockTable() {
	if !exists(filepath.Join(d.cfg.DataDir, standbySignal)) {
		return
	}
	ended, titles := 0, d.children()
	prefix := titlePrefix(titles)
	for pid, title := range titles {
		// Only the role counts. The database's name follows it, and may be any text.
		role, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimPrefix(title, prefix), "walsender "), " ")
		isClient := remoteOrLocal.MatchString(title) && role != AdminRole && role != ReplicaRole
		if isClient && d.terminate(pid) == nil {
			ended++
		}
	}
	if ended > 0 {
		d.cfg.Logger.Warn("terminated client sessions, because the lock table was full", "sessions", ended)
	}
}
