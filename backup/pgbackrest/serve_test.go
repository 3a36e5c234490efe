package pgbackrest

import (
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
)

// sent is what pgBackRest 2.45 gives to ssh, with a place for more.
const sent = `pgbackrest --exec-id=268-8675c9a0 --log-level-console=off --log-level-file=off --log-level-stderr=error --no-log-timestamp ` +
	`--pg1-path="/a b" --pg1-port=4 --pg1-socket-path=/s,evil.example MORE --process=1 --remote-type=pg --stanza=understudy backup:remote` + "\n"

// serve returns what the caller of a session reads, if it sends nothing after the line.
func serve(t *testing.T, local Server, line string) (string, error) {
	t.Helper()
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err == nil {
		err = syscall.Shutdown(fds[0], syscall.SHUT_WR)
	}
	if err != nil {
		t.Fatal(err)
	}
	caller, session := os.NewFile(uintptr(fds[0]), "caller"), os.NewFile(uintptr(fds[1]), "session")
	defer caller.Close()
	err = (&Sessions{Local: local}).Serve(t.Context(), line, session)
	session.Close()
	reply, _ := io.ReadAll(caller)
	return string(reply), err
}

func TestSessionRefusesInjectedOptions(t *testing.T) {
	local := Server{DataDir: "/data", SocketDir: t.TempDir(), Port: 5432, Role: "understudy"}
	for more, starts := range map[string]bool{"": true, "\t--log-path=/tmp": false, "\t--pg2-path=/etc": false, "\t--repo1-host=evil": false} {
		if reply, err := serve(t, local, strings.Replace(sent, "MORE", more, 1)); strings.Contains(reply, "pgBackRest") != starts {
			t.Errorf("with %q: got %q, %v", more, reply, err)
		}
	}
}

func TestSessionUsesOnlyLocalPaths(t *testing.T) {
	local := Server{DataDir: "/data", SocketDir: "/run", Port: 5432, Role: "understudy"}
	argv, err := remoteCommand(local, strings.Replace(sent, "MORE", "--lock-path=/etc --lock=understudy-backup-1.lock", 1))
	const want = Program + " --no-config --lock-path=/run/pgbackrest --pg1-path=/data --pg1-socket-path=/run --pg1-port=5432 --pg1-user=understudy " +
		"--exec-id=268-8675c9a0 --log-level-console=off --log-level-file=off --log-level-stderr=error --no-log-timestamp " +
		"--lock=understudy-backup-1.lock --process=1 --remote-type=pg --stanza=understudy backup:remote"
	if got := strings.Join(argv, " "); err != nil || got != want {
		t.Errorf("got %s, %v", got, err)
	}
}

func TestBeginReturnsTheDataDir(t *testing.T) {
	for dir, valid := range map[string]bool{"/var/lib/my data": true, "": false, "data": false, "/a\t--b": false, "/a\nb": false, `/a" --b`: false} {
		reply, err := serve(t, Server{DataDir: dir}, dataDirRequest)
		if err != nil {
			t.Fatal(err)
		}
		got, err := Begin(struct {
			io.Reader
			io.Writer
		}{strings.NewReader(reply), io.Discard})
		if (err == nil) != valid || valid && got != dir {
			t.Errorf("for %q: got %q, %v", dir, got, err)
		}
	}
}
