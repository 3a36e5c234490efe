package registry_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// Raft's log reserves 64 MiB for each of its files. Without an edit in packaging/build-consul, a
// server that once lacks that room refuses every entry until it restarts.
func TestRaftLogContinuesWithoutRoomForAWholeFile(t *testing.T) {
	dir, ok := smallDisk(t, roomForOneFile)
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
	must(t, err)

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
	dir, ok := smallDisk(t, roomForOneFile)
	if !ok {
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	full, others := startLeaderOn(ctx, t, dir, "127.10.1.216", "127.10.1.217", "127.10.1.218")
	filler := replaceLeaderWithFullDisk(ctx, t, full, others)
	must(t, wait.Until(ctx, 100*time.Millisecond, func() (bool, error) { // the drop begins a file
		files, err := filepath.Glob(filepath.Join(dir, "raft", "wal", "*.wal"))
		return len(files) > 1, err
	}))
	must(t, os.Remove(filler))
	writeKey(ctx, t, "test/with-room", append(others, full)...)
}

// A drop of entries first appends an index to the log's file. That fails on a full disk, if the
// file has no reserved room. Without the edits in packaging/build-consul, the next attempt takes
// the index for written, also after a restart. The server then never starts again.
func TestFormerLeaderRestartsAfterAFailedDrop(t *testing.T) {
	t.Parallel()
	dir, ok := smallDisk(t, roomForNoFile)
	if !ok {
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	full, others := startLeaderOn(ctx, t, dir, "127.10.1.226", "127.10.1.227", "127.10.1.228")
	kv := kvOf(t, full)
	var writes errgroup.Group
	writes.SetLimit(50)
	for range 1100 { // the index takes 4 bytes for each, so it needs another page of the disk
		writes.Go(func() error {
			_, err := kv.Put(&api.KVPair{Key: "test/many"}, nil)
			return err
		})
	}
	must(t, writes.Wait())
	filler := replaceLeaderWithFullDisk(ctx, t, full, others)
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		log := full.Log()
		return strings.Count(log, "failed to clear log suffix")+strings.Count(log, "failed to append to logs") > 1, nil
	}))
	full.Kill()
	must(t, os.Remove(filler))
	for _, key := range []string{"test/first-restart", "test/second-restart"} {
		full.StartAlone()
		writeKey(ctx, t, key, append(others, full)...)
	}
}

// A server that cannot write Raft's log still answers heartbeats, and forwards requests. Only its
// index shows that the other servers have lost its vote.
func TestIndexesShowAServerThatCannotWrite(t *testing.T) {
	t.Parallel()
	dir, ok := smallDisk(t, roomForNoFile)
	if !ok {
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	full, others := startLeaderOn(ctx, t, dir, "127.10.1.187", "127.10.1.188", "127.10.1.189")
	raft := full.Client().Raft
	must(t, raft.Transfer(ctx, others[0].Config.Name))
	waitUntilBehind := func(want bool) {
		must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
			leader, local, err := raft.Indexes(ctx)
			return err == nil && local < leader == want, nil
		}))
	}
	writeKey(ctx, t, "test/common", append(others, full)...)
	waitUntilBehind(false)

	filler := fillDisk(t, dir)
	_, err := kvOf(t, others[0]).Put(&api.KVPair{Key: "test/large", Value: make([]byte, 64<<10)}, nil) // needs a new page
	must(t, err)
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return strings.Contains(full.Log(), "failed to append to logs"), nil }))
	waitUntilBehind(true)
	must(t, os.Remove(filler))
	waitUntilBehind(false)
}

// Without an edit in packaging/build-consul, a refused entry can block the leader's pipeline to
// that server for good. That is a race, so the test has several rounds. A limit on the size of
// files stands in for a full disk.
func TestFollowerCatchesUpAfterFailedWrites(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	leader, others := startLeaderOn(ctx, t, t.TempDir(), "127.10.57.1", "127.10.57.2", "127.10.57.3")
	follower, kv := others[0], kvOf(t, leader)
	limitFiles := func(size uint64) {
		must(t, unix.Prlimit(follower.PID(), unix.RLIMIT_FSIZE, &unix.Rlimit{Cur: size, Max: unix.RLIM_INFINITY}, nil))
	}
	for round := range 12 {
		limitFiles(1)
		follower.Signal(syscall.SIGSTOP) // so that the entries queue up
		for range 3 {
			_, _ = kv.Put(&api.KVPair{Key: "test/refused"}, nil) // fails during an election
		}
		follower.Signal(syscall.SIGCONT)
		must(t, wait.Sleep(ctx, 50*time.Millisecond))
		limitFiles(unix.RLIM_INFINITY)
		writeKey(ctx, t, fmt.Sprint("test/round-", round), leader, follower)
	}
}

// fillDisk fills a smallDisk that a server runs on, and returns the file that takes the room.
func fillDisk(t *testing.T, dir string) (filler string) {
	filler = filepath.Join(dir, "filler")
	if err := os.WriteFile(filler, make([]byte, 30<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("got %v, want a full disk", err)
	}
	return filler
}

// startLeaderOn starts three servers. The first is the leader, and has its data in dir.
func startLeaderOn(ctx context.Context, t *testing.T, dir, first, second, third string) (leader *registrytest.Server, others []*registrytest.Server) {
	leader = registrytest.StartWith(t, registry.AgentConfig{ // slow, so that it leads alone for 1.5 s
		Name: "full", Address: first, Bootstrap: true, DataDir: dir, RaftMultiplier: 3})
	others = []*registrytest.Server{
		registrytest.StartWith(t, registry.AgentConfig{Name: "second", Address: second, Join: []string{third, first}, DataDir: t.TempDir()}),
		registrytest.StartWith(t, registry.AgentConfig{Name: "third", Address: third, Join: []string{second, first}, DataDir: t.TempDir()}),
	}
	c := leader.Client()
	for _, s := range others {
		must(t, c.Raft.WaitVoter(ctx, s.Config.Name))
	}
	return leader, others
}

// replaceLeaderWithFullDisk gives the leader an entry that only it has, and fills its disk. The
// others then elect a new leader. It returns the file that fills the disk.
func replaceLeaderWithFullDisk(ctx context.Context, t *testing.T, full *registrytest.Server, others []*registrytest.Server) (filler string) {
	writeKey(ctx, t, "test/common", append(others, full)...)
	for _, s := range others {
		s.Kill()
	}
	if _, err := kvOf(t, full).Put(&api.KVPair{Key: "test/dropped"}, nil); err == nil {
		t.Fatal("one server of three has committed a write")
	}
	full.Signal(syscall.SIGSTOP)
	filler = fillDisk(t, full.Config.DataDir)
	for _, s := range others {
		s.StartAlone()
	}
	writeKey(ctx, t, "test/without", others...)
	full.Signal(syscall.SIGCONT)
	return filler
}

// Sizes of disks, by how many whole files of Raft's log fit.
const roomForOneFile, roomForNoFile = "90m", "20m"

// smallDisk mounts a disk of a given size. That needs root.
func smallDisk(t *testing.T, size string) (dir string, ok bool) {
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return "", false
	}
	dir = t.TempDir()
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size="+size))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir, true
}
