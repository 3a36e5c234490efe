package registry_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// Raft's log reserves 64 MiB for each of its files. Without an edit in packaging/build-consul, a
// server that once lacks that room refuses every entry until it restarts.
func TestRaftLogContinuesWithoutRoomForAWholeFile(t *testing.T) {
	dir, ok := smallDisk(t)
	if !ok {
		return
	}
	s := registrytest.StartWith(t, registry.AgentConfig{Name: "small", Address: "127.10.1.215", Bootstrap: true, DataDir: dir})
	kv, value := kvOf(t, s), make([]byte, 500<<10)
	for written := 0; written < 68<<20; written += len(value) {
		if _, err := kv.Put(&api.KVPair{Key: "test/large", Value: value}, nil); err != nil {
			t.Fatalf("after %d MiB: %v", written>>20, err)
		}
	}
	_, err := kv.Put(&api.KVPair{Key: "test/last"}, nil)
	check(t, err)

	s.Restart()
	pair, _, err := kv.Get("test/last", &api.QueryOptions{RequireConsistent: true})
	if err != nil || pair == nil {
		t.Errorf("after a restart: got %v, %v, want the last key", pair, err)
	}
}

// A leader with a full disk is replaced, and must drop an entry that only it has. Without the edits
// in packaging/build-consul, it stores no entry again, even when the disk has room.
func TestFormerLeaderCatchesUpAfterAFullDisk(t *testing.T) {
	t.Parallel()
	dir, ok := smallDisk(t)
	if !ok {
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	const first, second, third = "127.10.1.216", "127.10.1.217", "127.10.1.218"
	full := registrytest.StartWith(t, registry.AgentConfig{ // slow, so that it leads alone for 1.5 s
		Name: "full", Address: first, Bootstrap: true, DataDir: dir, RaftMultiplier: 3})
	others := []*registrytest.Server{
		registrytest.StartWith(t, registry.AgentConfig{Name: "second", Address: second, Join: []string{third, first}, DataDir: t.TempDir()}),
		registrytest.StartWith(t, registry.AgentConfig{Name: "third", Address: third, Join: []string{second, first}, DataDir: t.TempDir()}),
	}
	c := full.Client()
	for _, s := range others {
		check(t, c.Raft.WaitVoter(ctx, s.Config.Name))
	}
	writeKey(ctx, t, "test/common", append(others, full)...)
	filler := filepath.Join(dir, "filler")
	if err := os.WriteFile(filler, make([]byte, 30<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("got %v, want a full disk", err)
	}
	for _, s := range others {
		s.Kill()
	}
	if _, err := kvOf(t, full).Put(&api.KVPair{Key: "test/dropped"}, nil); err == nil {
		t.Fatal("one server of three has committed a write")
	}

	full.Signal(syscall.SIGSTOP)
	for _, s := range others {
		s.StartAlone()
	}
	writeKey(ctx, t, "test/without", others...)
	full.Signal(syscall.SIGCONT)
	check(t, wait.Until(ctx, 100*time.Millisecond, func() (bool, error) { // the drop begins a file
		files, err := filepath.Glob(filepath.Join(dir, "raft", "wal", "*.wal"))
		return len(files) > 1, err
	}))
	check(t, os.Remove(filler))
	writeKey(ctx, t, "test/with-room", append(others, full)...)
}

// smallDisk mounts a disk that has room for only one whole file of Raft's log. That needs root.
func smallDisk(t *testing.T) (dir string, ok bool) {
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return "", false
	}
	dir = t.TempDir()
	check(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=90m"))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir, true
}
