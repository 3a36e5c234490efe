package chaos

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

const uploadEvery = 250 * time.Millisecond

// upload is a file that a standby has confirmed.
type upload struct {
	number int
	node   string
	at     time.Duration
}

func (u upload) path(on dev.NodeInfo) string {
	return filepath.Join(on.Root, dev.NotesFiles, fmt.Sprint(u.number/50), fmt.Sprint("upload-", u.number))
}

func (u upload) data() []byte { return bytes.Repeat(fmt.Appendln(nil, u.number), 1+u.number*997%4000) }

// upload does what docs/guides/files.md asks of an application that must not lose a file: it writes
// the file on the active node and calls /files/wait. Like most applications, it does not call
// fsync.
func (a *testCluster) upload(ctx context.Context) {
	for number := 0; wait.Sleep(ctx, uploadEvery) == nil; number++ {
		n, _ := a.Node(a.newest().Node)
		u := upload{number, n.Name, a.now()}
		try, cancel := context.WithTimeout(ctx, opTimeout)
		if answersOK(try, n.StatusURL) && a.store(u, n) == nil && answersOK(try, strings.TrimSuffix(n.StatusURL, "/status")+"/files/wait") {
			a.mu.Lock()
			a.uploads = append(a.uploads, u)
			a.mu.Unlock()
		}
		cancel()
	}
}

func (a *testCluster) store(u upload, on dev.NodeInfo) error {
	a.mounted.Lock()
	defer a.mounted.Unlock()
	if err := os.MkdirAll(filepath.Dir(u.path(on)), 0o755); err != nil {
		return err
	}
	return os.WriteFile(u.path(on), u.data(), 0o644)
}

// checkUploads checks that every node has every confirmed upload once 'files wait' has returned.
func (a *testCluster) checkUploads(ctx context.Context, active string) []Violation {
	a.mu.Lock()
	uploads := a.uploads
	a.mu.Unlock()
	on, _ := a.Node(active)
	var err error
	// The cluster counts as healthy while a killed file-sync restarts.
	if waitForTrigger(ctx, triggerTimeout, "files wait", func() bool {
		_, err = a.Run(ctx, on, "files", "wait", "--standbys", fmt.Sprint(len(a.Nodes)-1))
		return err == nil
	}) != nil {
		return []Violation{{Kind: "files not in sync", Message: err.Error()}}
	}
	var found []Violation
	for _, u := range uploads {
		var damage []string
		for _, n := range a.Nodes {
			if data, err := os.ReadFile(u.path(n)); err != nil {
				damage = append(damage, n.Name+" lacks it")
			} else if !bytes.Equal(data, u.data()) {
				damage = append(damage, fmt.Sprintf("%s has different content (%d bytes)", n.Name, len(data)))
			}
		}
		if len(damage) > 0 {
			found = append(found, Violation{Kind: "upload lost", Message: fmt.Sprintf(
				"upload-%d, written on %s at %.1f s: %s", u.number, u.node, u.at.Seconds(), strings.Join(damage, ", "))})
		}
	}
	return found
}
