package pgrepl

import (
	"cmp"
	"sync"
	"time"
)

// ages tells for how long repeated observations have found the same processes or positions.
type ages[ID comparable] struct {
	mu    sync.Mutex
	since map[ID]time.Time
}

// oldest returns how long ago it first saw the oldest of ids. It forgets all others.
func (a *ages[ID]) oldest(ids ...ID) (age time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now, since := time.Now(), map[ID]time.Time{}
	for _, id := range ids {
		since[id] = cmp.Or(a.since[id], now)
		age = max(age, now.Sub(since[id]))
	}
	a.since = since
	return age
}

// forget lets a process with a reused ID count as new.
func (a *ages[ID]) forget() { a.oldest() }
