// Package pgtest runs real PostgreSQL servers for tests. They use Debian's layout and loopback
// addresses, and run as the user postgres if the test is root. No server outlives its test or the
// test process.
package pgtest

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"sync"
	"testing"

	"github.com/understudy-ha/understudy/internal/command"
)

// BinDir holds the programs of the newest installed PostgreSQL.
var BinDir = func() string {
	servers, _ := filepath.Glob("/usr/lib/postgresql/[1-9][0-9]/bin/postgres") // sorted
	if len(servers) == 0 {
		return "/usr/lib/postgresql/none-installed"
	}
	return filepath.Dir(servers[len(servers)-1])
}()

// Instance is one server. Its fields match those of pgrepl.Config.
type Instance struct {
	Root       string
	DataDir    string
	ConfigFile string
	SocketDir  string
	Address    string
	Port       int
	SystemUser string
	LogFile    string
	Env        []string // added to the server's environment

	as   command.Runner
	mu   sync.Mutex
	pid  int
	done chan struct{} // closed when the server has ended
}

// Option configures New.
type Option func(*Instance, *options)

type options struct {
	fresh  bool
	initdb []string // more flags
	conf   string   // more lines of postgresql.conf
}

// Fresh gives the instance its own system identifier. By default, instances are copies of one
// template and share its identifier.
func Fresh(_ *Instance, o *options) { o.fresh = true }

// DataChecksums is Fresh, and turns on the checksums of pages.
func DataChecksums(_ *Instance, o *options) { o.fresh, o.initdb = true, []string{"--data-checksums"} }

// NoDataChecksums is Fresh, and turns off the checksums of pages.
func NoDataChecksums(_ *Instance, o *options) {
	o.fresh = true
	if BinDir >= "/usr/lib/postgresql/18" { // earlier versions have them off, and lack the flag
		o.initdb = []string{"--no-data-checksums"}
	}
}

// User returns the system user that PostgreSQL runs as in tests.
func User(t testing.TB) string {
	t.Helper()
	if os.Geteuid() == 0 {
		return "postgres"
	}
	u, err := user.Current()
	if err != nil {
		t.Fatal(err)
	}
	return u.Username
}

// Dir creates a temporary folder that PostgreSQL's user can reach. Its path is short enough for a
// Unix socket.
func Dir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "pgtest-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}

// FreePort returns an unused TCP port on the address.
func FreePort(t testing.TB, address string) int {
	t.Helper()
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().(*net.TCPAddr).Port
}

// LargeSegments is Fresh, with WAL segments of 64 MB. PostgreSQL's defaults do not suit those.
func LargeSegments(_ *Instance, o *options) {
	o.fresh, o.initdb, o.conf = true, []string{"--wal-segsize=64"}, "min_wal_size = 128MB\n"
}

// New creates an initialized, stopped server. Its configuration is in ROOT/etc and its data in
// ROOT/var/lib. It trusts all connections over loopback.
func New(t testing.TB, address string, opts ...Option) *Instance {
	t.Helper()
	root := Dir(t)
	i := &Instance{
		Root:       root,
		DataDir:    filepath.Join(root, "var/lib/postgresql/test/main"),
		ConfigFile: filepath.Join(root, "etc/postgresql/test/main/postgresql.conf"),
		SocketDir:  filepath.Join(root, "run"),
		LogFile:    filepath.Join(root, "postgresql.log"),
		Address:    address,
		Port:       FreePort(t, address),
		SystemUser: User(t),
	}
	var o options
	for _, opt := range opts {
		opt(i, &o)
	}
	var err error
	if i.as, err = command.As(i.SystemUser); err != nil {
		t.Fatal(err)
	}
	etc := filepath.Dir(i.ConfigFile)
	for _, dir := range []string{filepath.Dir(i.DataDir), etc, filepath.Join(etc, "conf.d"), i.SocketDir} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			t.Fatal(err)
		}
		i.Own(t, dir)
	}
	if o.fresh {
		i.initdb(t, i.DataDir, o.initdb...)
	} else {
		i.copyTemplate(t)
	}
	i.write(t, i.ConfigFile, fmt.Sprintf("data_directory = '%s'\nhba_file = '%s/pg_hba.conf'\nident_file = '%s/pg_ident.conf'\n"+
		"listen_addresses = '%s'\nport = %d\nunix_socket_directories = '%s'\nshared_buffers = 16MB\n"+
		"log_line_prefix = '%%m [%%p] %%q%%u '\ninclude_dir = 'conf.d'\n", i.DataDir, etc, etc, address, i.Port, i.SocketDir)+o.conf)
	i.write(t, filepath.Join(etc, "pg_hba.conf"), "local all postgres trust\nhost all all 127.0.0.0/8 trust\n")
	i.write(t, filepath.Join(etc, "pg_ident.conf"), "")
	return i
}

// Own gives a file or a folder to PostgreSQL's user.
func (i *Instance) Own(t testing.TB, path string) {
	t.Helper()
	if err := i.as.Own(path); err != nil {
		t.Fatal(err)
	}
}

func (i *Instance) write(t testing.TB, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	i.Own(t, file)
}

func (i *Instance) initdb(t testing.TB, dir string, flags ...string) {
	t.Helper()
	_, err := i.as.Run(context.Background(), command.Op{Label: "initdb", Argv: append([]string{filepath.Join(BinDir, "initdb"),
		"-D", dir, "-U", "postgres", "-E", "UTF8", "--locale=C.UTF-8", "-A", "trust", "--no-sync", "--no-instructions"}, flags...)})
	if err != nil {
		t.Fatal(err)
	}
}

var template struct {
	sync.Mutex
	dir string
}

// copyTemplate copies a shared data directory, so that only the first server waits for initdb.
func (i *Instance) copyTemplate(t testing.TB) {
	t.Helper()
	template.Lock()
	defer template.Unlock()
	if template.dir == "" {
		dir, err := os.MkdirTemp("", "pgtest-template-")
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(dir, 0o755); err != nil {
			t.Fatal(err)
		}
		i.Own(t, dir)
		i.initdb(t, filepath.Join(dir, "main"))
		template.dir = dir
	}
	out, err := exec.Command("cp", "-a", "--reflink=auto", filepath.Join(template.dir, "main"), i.DataDir).CombinedOutput()
	if err != nil {
		t.Fatalf("copy template: %v: %s", err, out)
	}
}

// Main runs the tests of a package and then removes the template. Call it from
// TestMain: os.Exit(pgtest.Main(m)).
func Main(m *testing.M) int {
	defer func() {
		if template.dir != "" {
			os.RemoveAll(template.dir)
		}
	}()
	return m.Run()
}

// DSN returns a connection string for the superuser postgres over TCP.
func (i *Instance) DSN() string {
	return fmt.Sprintf("host=%s port=%d user=postgres dbname=postgres sslmode=disable", i.Address, i.Port)
}
