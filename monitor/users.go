package monitor

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// users caches the users in memory and on disk. People must be able to sign in on a node that is
// cut off from Consul.
type users struct {
	reg  *registry.Client
	file string
	log  *slog.Logger

	mu   sync.Mutex
	all  map[string]cluster.User
	next time.Time // when to read Consul again
}

func newUsers(reg *registry.Client, file string, log *slog.Logger) *users {
	all, _ := statefile.Read[map[string]cluster.User](file) // empty if there is none
	return &users{reg: reg, file: file, log: log, all: all}
}

// get returns the users. They are at most a second old while Consul works.
func (u *users) get(ctx context.Context) map[string]cluster.User {
	u.mu.Lock()
	defer u.mu.Unlock()
	if time.Now().Before(u.next) {
		return u.all
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second/2)
	defer cancel()
	all, err := u.reg.Monitor.Users(ctx)
	if err != nil {
		u.next = time.Now().Add(5 * time.Second) // so that few requests wait
		return u.all
	}
	if !maps.Equal(all, u.all) {
		if err := statefile.Write(u.file, all); err != nil {
			u.log.Warn("users not cached", "error", err)
		}
	}
	u.all, u.next = all, time.Now().Add(time.Second)
	return u.all
}

// keepFresh updates the copy on disk, also if nobody signs in.
func (u *users) keepFresh(ctx context.Context) {
	for wait.Sleep(ctx, 30*time.Second) == nil {
		u.get(ctx)
	}
}
