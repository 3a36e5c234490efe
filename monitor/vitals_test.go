package monitor

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// An application's disk is often mounted on a home that only its own user may enter.
func TestNearestReachable(t *testing.T) {
	home, err := os.MkdirTemp("", "home")
	if err != nil {
		t.Fatal(err)
	}
	defer os.Remove(home)
	if err := os.Chmod(home, 0); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // the thread ends with this test
	if os.Geteuid() == 0 {
		const nobody = 65534
		_ = unix.Setfsuid(nobody)
		defer func() { _ = unix.Setfsuid(0) }()
	}
	if got := nearestReachable(filepath.Join(home, "data", "uploads")); got != home {
		t.Errorf("got %s for a folder inside %s", got, home)
	}
	if missing := home + "-missing"; nearestReachable(missing) != missing {
		t.Error("a missing folder must not stand for its parent's disk")
	}
}

func TestStateLost(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	if err := statefile.Write(v.host.Layout.Membership(), node.Record{}); err != nil || v.stateLost() {
		t.Fatalf("a member has lost its state: %v", err)
	}
	if err := os.RemoveAll(v.host.Layout.State); err != nil || !v.stateLost() {
		t.Errorf("the deletion is not noticed: %v", err)
	}
}

func TestADeletedRaftLogIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	if v.host.Record.Node.Kind = cluster.Runner; v.raftLost() {
		t.Error("a runner needs no Raft log")
	}
	v.host.Record.Node.Kind = cluster.Witness
	raft := filepath.Join(v.host.Layout.ConsulData(), "raft")
	if err := os.MkdirAll(filepath.Join(raft, "snapshots"), 0o755); err != nil || !v.raftLost() {
		t.Errorf("a snapshot hides the deletion: %v", err)
	}
	if err := os.Mkdir(filepath.Join(raft, "wal"), 0o755); err != nil || v.raftLost() {
		t.Errorf("the log counts as deleted: %v", err)
	}
}

// The daemons have read the file at their start, so a mistake would show only after the next boot.
func TestABrokenConfigurationIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	if _, got := v.readConfig(); got != "is missing" {
		t.Errorf("got %q without a file", got)
	}
	file := v.host.Layout.Config
	for text, want := range map[string]string{"services: {always: [web.service]}": "", "sevrices: {}": "is invalid"} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
			t.Fatal(err)
		}
		if _, got := v.readConfig(); got != want {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

// handler-runner needs these files only when it starts. Without the drop-in, a former active node
// would also boot as a primary.
func TestMissingFilesOfTheConfigurationAreReported(t *testing.T) {
	h := &node.Host{Layout: config.Paths(t.TempDir()), Record: node.Record{Member: true, Node: cluster.Node{Kind: cluster.Manager, PostgresVer: 15}}}
	h.Config.Postgres = config.DebianPostgres(15)
	v := vitals{host: h}
	for _, c := range []struct{ file, text, want string }{
		{h.Layout.Config, "status: {basic_auth_file: /password}", "drop-in"},
		{h.PostgresDropIn(), "", "status.basic_auth_file"},
		{filepath.Join(h.Layout.Root, "password"), "user:secret", ""},
	} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(c.file), 0o755), os.WriteFile(c.file, []byte(c.text), 0o644)); err != nil {
			t.Fatal(err)
		}
		if folders, got := v.readConfig(); folders == nil || !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("with %s: got the folders %v and the problem %q, want %q", c.file, folders, got, c.want)
		}
	}
}

func TestTheFoldersAndPathsAreReadAgain(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	file, text := v.host.Layout.Config, "files: [{path: /srv/new/, ignore: [app.lock]}]\n"
	text += "config: [{path: /etc/app/, restart: [web]}]"
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
		t.Fatal(err)
	}
	if got, problem := v.readConfig(); len(got) != 1 || strings.Join(got["/srv/new"], ",") != "app.lock" {
		t.Fatalf("got %q and the problem %q", got, problem)
	}
	if got := etcPathsOf(*v.conf); len(got) != 1 || strings.Join(got["/etc/app"], ",") != "web.service" {
		t.Errorf("the paths under config: are %q", got)
	}
}

func TestTheDiskOfTheVersionsIsMeasured(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	dir := v.host.Layout.FileSync()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	otherDisk := "/dev/shm"
	if strings.HasPrefix(dir, otherDisk) { // as in make test
		otherDisk = "/"
	}
	if err := os.Symlink(otherDisk, filepath.Join(dir, "versions")); err != nil { // a mount needs root
		t.Fatal(err)
	}
	if disks := v.disks(); len(disks) != 2 || disks[1].Path != "/var/lib/understudy/file-sync/versions" {
		t.Errorf("the disks are %+v", disks)
	}
}

// A FUSE mount without a server hangs as a dead NFS server does.
func TestAHungDiskDoesNotStopTheMonitor(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	v, folder := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}, t.TempDir()
	v.host.Config.Files = []config.Folder{{Path: folder}}
	v.disks()
	fuse, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _, _ = unix.Close(fuse), unix.Unmount(folder, unix.MNT_DETACH) }()
	if err := unix.Mount("hung", folder, "fuse", 0, fmt.Sprintf("fd=%d,rootmode=40000,user_id=0,group_id=0", fuse)); err != nil {
		t.Fatal(err)
	}
	state := v.host.Layout.State // it appears on a disk of its own, and must be measured
	if err := errors.Join(os.MkdirAll(state, 0o700), unix.Mount("state", state, "tmpfs", 0, "size=1m")); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(state, unix.MNT_DETACH) }()
	result := make(chan []cluster.Disk, 1)
	go func() { result <- v.disks() }()
	select {
	case disks := <-result:
		if len(disks) != 2 || disks[1].Size != 1<<20 {
			t.Errorf("got %+v, want the last measurement of the hung disk, and a new one of the other", disks)
		}
	case <-time.After(30 * time.Second):
		t.Error("the monitor hangs with the disk")
	}
}

func TestFullTempDirsAreReported(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	v.host.Record.Node.Kind = cluster.Manager
	var want []string
	for _, c := range []struct {
		dir  string
		size int // of each file that fills it
		opts string
	}{{"/tmp", 0, "nr_inodes=200"}, {"/dev/shm", 64 << 10, "size=64k"}} {
		dir := filepath.Join(v.host.Layout.Root, c.dir)
		if err := errors.Join(os.MkdirAll(dir, 0o700), unix.Mount("temp", dir, "tmpfs", 0, c.opts)); err != nil {
			t.Fatal(err)
		}
		defer func() { _ = unix.Unmount(dir, unix.MNT_DETACH) }()
		if got := v.fullTempDirs(); !slices.Equal(got, want) {
			t.Errorf("with an empty %s, got %q, want %q", c.dir, got, want)
		}
		for i := 0; os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), make([]byte, c.size), 0o600) == nil; {
			i++
		}
		if want = append(want, c.dir); !slices.Equal(v.fullTempDirs(), want) {
			t.Errorf("got %q, want %q", v.fullTempDirs(), want)
		}
	}
}

// The other nodes would lose this one at its next boot.
func TestAChangedPortIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	v.host.Record.Node.Ports = cluster.Ports{API: 8009, Postgres: 5432}
	file := v.host.Layout.Config
	for text, want := range map[string]bool{"status: {listen: ':9008'}": false, "api: {listen: ':9009'}": true, "postgres: {port: 5433}": true} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
			t.Fatal(err)
		}
		if _, got := v.readConfig(); strings.HasPrefix(got, "has another") != want {
			t.Errorf("%s: got %q", text, got)
		}
	}
}

// A file that is copied from another host can name that host's address. handler-runner would exit
// at its next start, or the other nodes would not reach it.
func TestAListenAddressThatCannotWorkIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	v.host.Record.Node.Address = "127.0.0.2"
	file := v.host.Layout.Config
	for text, want := range map[string]string{
		"{}":                                  "",
		"status: {listen: '127.0.0.1:8008'}":  "",
		"status: {listen: '[::]:8008'}":       "",
		"api: {listen: '0.0.0.0:8009'}":       "",
		"api: {listen: '127.0.0.2:8009'}":     "",
		"api: {listen: '127.0.0.1:8009'}":     "api.listen",
		"status: {listen: '192.0.2.77:8008'}": "status.listen",
	} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
			t.Fatal(err)
		}
		if _, got := v.readConfig(); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

// The executors follow understudy.yaml at once, but the managers compare what job-runner has read.
func TestJobsThatJobRunnerHasNotReadAreReported(t *testing.T) {
	const declared = "jobs: [{name: mail, command: [/bin/true]}]"
	for _, c := range []struct{ read, now, want string }{
		{declared, declared, ""},
		{declared, "jobs: [{name: mail, command: [/bin/false]}]", "restart"},
		{"{}", declared, "restart"},
		{declared, "sevrices: {}", ""},
	} {
		v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
		l := v.host.Layout
		err := errors.Join(os.MkdirAll(filepath.Dir(l.Config), 0o755), os.MkdirAll(l.Run, 0o755), os.WriteFile(l.Config, []byte(c.read), 0o644))
		read, loadErr := config.Load(l.Root)
		report := cluster.JobsReport{At: time.Now(), Declared: read.JobsChecksum()}
		if err := errors.Join(err, loadErr, statefile.Write(l.Jobs(), report), os.WriteFile(l.Config, []byte(c.now), 0o644)); err != nil {
			t.Fatal(err)
		}
		v.readConfig()
		if got := v.jobs().Problem; !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// A witness may have the same understudy.yaml as the managers, but it has no job-runner.
func TestAWitnessIgnoresJobs(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	v.host.Record.Node.Kind = cluster.Witness
	file := v.host.Layout.Config
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte("jobs: [{name: mail, command: [/bin/true]}]"), 0o644)); err != nil {
		t.Fatal(err)
	}
	if _, problem := v.readConfig(); problem != "" || v.jobs().Problem != "" {
		t.Errorf("got %q and %q", problem, v.jobs().Problem)
	}
}
