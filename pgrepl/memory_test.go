package pgrepl_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// sharedMemory lists the segments of System V shared memory, by id.
func sharedMemory(t *testing.T) (ids []string) {
	t.Helper()
	text, err := os.ReadFile("/proc/sysvipc/shm")
	must(t, err)
	for line := range bytes.Lines(text) {
		ids = append(ids, string(bytes.Fields(line)[1]))
	}
	return ids
}

// ReleaseMemory frees the memory of a killed server, but not that of a running one.
func TestReleaseMemory(t *testing.T) {
	t.Parallel()
	i := pgtest.New(t, "127.10.9.31")
	i.Start(t)
	pid, err := os.ReadFile(filepath.Join(i.DataDir, "postmaster.pid"))
	must(t, err)
	segment := strings.Fields(strings.Split(string(pid), "\n")[6])[1]
	files := mappedMemoryFiles(t, string(bytes.Fields(pid)[0]))
	dynamic := func() []string { // those that still exist
		return slices.DeleteFunc(slices.Clone(files), func(f string) bool { _, err := os.Stat(f); return err != nil })
	}
	if !slices.Contains(sharedMemory(t), segment) || len(dynamic()) == 0 {
		t.Fatalf("want shared memory of the running server, got segment %s and files %v", segment, dynamic())
	}
	must(t, pgrepl.ReleaseMemory(i.DataDir))
	if !slices.Contains(sharedMemory(t), segment) || len(dynamic()) == 0 {
		t.Fatal("ReleaseMemory freed the memory of a running server")
	}
	i.Kill(t)
	if !slices.Contains(sharedMemory(t), segment) {
		t.Fatal("a killed server left no shared memory, so this test checks nothing")
	}
	other := i.DataDir + ".old"
	must(t, os.Mkdir(other, 0o700))
	must(t, os.WriteFile(filepath.Join(other, "postmaster.pid"), pid, 0o600))
	must(t, pgrepl.ReleaseMemory(other))
	if !slices.Contains(sharedMemory(t), segment) {
		t.Error("ReleaseMemory freed the memory of another data directory")
	}
	must(t, pgrepl.ReleaseMemory(i.DataDir))
	if slices.Contains(sharedMemory(t), segment) || len(dynamic()) > 0 {
		t.Errorf("ReleaseMemory left segment %s or the files %v", segment, dynamic())
	}
	must(t, pgrepl.ReleaseMemory(i.DataDir))
	i.Start(t)
}

// mappedMemoryFiles lists the files of dynamic shared memory that a process has mapped.
func mappedMemoryFiles(t *testing.T, pid string) (files []string) {
	t.Helper()
	text, err := os.ReadFile("/proc/" + pid + "/maps")
	must(t, err)
	for line := range strings.Lines(string(text)) {
		if words := strings.Fields(line); len(words) > 5 && strings.HasPrefix(words[5], "/dev/shm/PostgreSQL.") && !slices.Contains(files, words[5]) {
			files = append(files, words[5])
		}
	}
	return files
}
