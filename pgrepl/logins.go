package pgrepl

import (
	"context"
	"fmt"
	"sync"
	"time"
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
func (w *loginWatch) check(s *sessions) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if now := time.Now(); now.After(w.next) {
		w.next = now.Add(w.interval)
		go w.login(s)
	}
	if w.failures < maxFailedLogins {
		return nil
	}
	return fmt.Errorf("the server admits no new session: %v", w.err) //nolint:errorlint // the cause must not hide this text
}

func (w *loginWatch) login(s *sessions) {
	ctx, cancel := context.WithTimeout(context.Background(), w.interval)
	defer cancel()
	c, err := s.connect(ctx)
	if err == nil {
		discard(c)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.failures, w.err = w.failures+1, err; err == nil || isFull(err) {
		w.failures = 0
	}
}

// forget is for a server that has stopped. The next one gets a new count.
func (w *loginWatch) forget() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = 0
}
