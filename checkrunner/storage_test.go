package checkrunner

import (
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// disk is a fake disk.
type disk struct {
	mu      sync.Mutex
	free    int64
	err     error
	hangs   chan struct{} // if not nil, writes block until it is closed
	probes  int           // under way
	most    int           // of them at the same time
	reports []cluster.StorageReport
}

func (d *disk) probe() (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.probes++
	d.most = max(d.most, d.probes)
	if hangs := d.hangs; hangs != nil {
		d.mu.Unlock()
		<-hangs
		d.mu.Lock()
	}
	d.probes--
	return d.free, d.err
}

func (d *disk) report(r cluster.StorageReport) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.reports = append(d.reports, r)
	return nil
}

func (d *disk) set(change func(*disk)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	change(d)
}

// last returns the latest post and the latest report.
func (b *fixture) last(t *testing.T) (post, string) {
	t.Helper()
	posts := b.agent.since(cluster.CheckStorage, 0)
	b.disk.mu.Lock()
	defer b.disk.mu.Unlock()
	if len(posts) == 0 || len(b.disk.reports) == 0 {
		t.Fatalf("%d posts, %d reports", len(posts), len(b.disk.reports))
	}
	return posts[len(posts)-1], b.disk.reports[len(b.disk.reports)-1].Problem
}

// The disk fills up, gains a little space, refuses writes, and recovers.
func TestStorage(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		for _, step := range []struct {
			change func(*disk)
			ok     bool
			output string
		}{
			{func(*disk) {}, true, "takes writes"},
			{func(d *disk) { d.free = 65 << 20 }, true, "takes writes"},
			{func(d *disk) { d.free = 5 << 20 }, false, "is full: 5 MB are free"},
			{func(d *disk) { d.free = 100 << 20 }, false, "is full: 100 MB are free"},
			{func(d *disk) { d.err = &os.PathError{Op: "write", Err: syscall.ENOSPC} }, false, "takes no writes: no space left on device"},
			{func(d *disk) { d.err = syscall.EROFS }, false, "takes no writes: read-only file system"},
			{func(d *disk) { d.err = nil }, false, "is full: 100 MB are free"},
			{func(d *disk) { d.free = 200 << 20 }, true, "takes writes"},
		} {
			b.disk.set(step.change)
			advance(4 * time.Second)
			p, problem := b.last(t)
			if p.ok != step.ok || p.output != step.output || step.ok != (problem == "") {
				t.Errorf("%+v and %q, want %v %q", p, problem, step.ok, step.output)
			}
		}
	})
}

// A short hang is tolerated, and a long one fails the check after its TTL. The other checks
// continue, and no second write starts.
func TestHangingDisk(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		hang := func() { b.disk.set(func(d *disk) { d.hangs = make(chan struct{}) }) }
		release := func() { b.disk.set(func(d *disk) { close(d.hangs); d.hangs = nil }) }
		advance(10 * time.Second)
		hang()
		advance(6 * time.Second)
		if p, problem := b.last(t); !p.ok || problem != "" {
			t.Errorf("within the TTL: %+v, %q", p, problem)
		}
		release()
		advance(10 * time.Second)
		if p, problem := b.last(t); !p.ok || problem != "" {
			t.Errorf("after a moment: %+v, %q", p, problem)
		}
		hang()
		advance(20 * time.Second)
		if p, problem := b.last(t); p.ok || !strings.HasPrefix(p.output, "hangs: a write has not ended for ") || problem != p.output {
			t.Errorf("after the TTL: %+v, %q", p, problem)
		}
		port := b.agent.since(cluster.CheckPort, time.Since(b.agent.start)-5*time.Second)
		if len(port) == 0 || !port[0].ok {
			t.Errorf("the port was held up: %v", port)
		}
		release()
		advance(2 * time.Second)
		if p, problem := b.last(t); !p.ok || problem != "" {
			t.Errorf("released: %+v, %q", p, problem)
		}
		if b.disk.most != 1 {
			t.Errorf("%d probes ran at the same time, want 1", b.disk.most)
		}
	})
}
