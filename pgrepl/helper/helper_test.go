package helper_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Main(m)) }

// rig is a server, its helper, and a client of the helper.
type rig struct {
	*helper.Client
	*pgtest.Instance
	direct *pgrepl.Server
	socket string
	stop   func()
}

func newRig(t *testing.T, ca *pgtest.CA, name, address string) *rig {
	t.Helper()
	i := pgtest.New(t, address)
	s, err := pgrepl.New(pgrepl.Config{BinDir: pgtest.BinDir, DataDir: i.DataDir, ConfigFile: i.ConfigFile, Port: i.Port,
		Address: address, SocketDir: i.SocketDir, SystemUser: i.SystemUser, NodeName: name})
	must(t, err)
	t.Cleanup(s.Close)
	r := &rig{Instance: i, direct: s, socket: filepath.Join(i.SocketDir, "helper.sock")}
	r.Client = helper.NewClient(r.socket)
	r.serve(t)
	t.Cleanup(func() { r.stop() })
	must(t, r.InstallCertificates(t.Context(), ca.PEM(), ca.Issue(t, name, address, "postgres")))
	return r
}

func (r *rig) serve(t *testing.T) {
	t.Helper()
	l, err := net.Listen("unix", r.socket)
	must(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	srv := helper.Server{Postgres: r.direct, Divergence: filepath.Join(r.SocketDir, "divergence"), Log: slog.New(slog.DiscardHandler),
		StartFiles: []string{filepath.Join(r.SocketDir, "understudy.yaml")}}
	go func() { done <- srv.Serve(ctx, l) }()
	r.stop = func() {
		cancel()
		if err, ok := <-done; ok && err != nil {
			t.Error(err)
		}
		close(done)
		r.stop = func() {}
	}
}

// boot starts the server as a cluster member's.
func (r *rig) boot(t *testing.T) {
	t.Helper()
	must(t, r.direct.Setup.EnsureRoles(t.Context()))
	must(t, r.direct.Setup.Prepare(t.Context()))
	must(t, r.AllowManagers(t.Context(), []string{"node-a", "node-b"}))
	must(t, pgtest.PrepareBoot(r.DataDir))
	r.Start(t)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestVerbs takes a database through its life cycle by way of the helper.
func TestVerbs(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	ca := pgtest.NewCA(t)
	a := newRig(t, ca, "node-a", "127.10.7.1")
	if o, err := a.Observe(ctx); err == nil || o.Running != cluster.No || o.Primary != cluster.Unknown {
		t.Errorf("a stopped server is observed as %+v", o)
	}
	a.boot(t)
	must(t, a.AllowClients(ctx, true))
	must(t, a.SetQuorum(ctx, cluster.Quorum{}))
	testPreparePromotion(ctx, t, a)
	began, err := a.Promote(ctx)
	must(t, err)
	must(t, a.Checkpoint(ctx))
	must(t, a.direct.Data.MarkComplete(ctx))
	must(t, a.AllowClients(ctx, true))
	must(t, a.EnsureSlots(ctx, "1", []string{"node-b"}))
	if o := a.direct.Monitor.Observe(ctx); o.AllowClients != cluster.Yes || o.Quorum == nil {
		t.Errorf("%+v", o)
	}
	o, err := a.Observe(ctx)
	must(t, err)
	if o.Running != cluster.Yes || o.Primary != cluster.Yes || o.Position.Timeline != began.Timeline || o.Position.LSN <= began.LSN {
		t.Errorf("began at %s: %+v", began, o)
	}
	if history, err := a.History(ctx, began.Timeline); err != nil || len(history) != int(began.Timeline)-1 {
		t.Errorf("%v, %v", history, err)
	}
	if complete, err := a.Complete(ctx); !complete || err != nil {
		t.Errorf("complete: %t, %v", complete, err)
	}
	if free, err := a.Probe(ctx); err != nil || free < 1<<20 {
		t.Errorf("%d bytes are free: %v", free, err)
	}

	b := newRig(t, ca, "node-b", "127.10.7.2")
	must(t, b.direct.Setup.Prepare(ctx))
	if _, err := b.Detach(ctx); !errors.Is(err, cluster.ErrNotRunning) || !strings.Contains(err.Error(), "detach") {
		t.Errorf("detach a stopped server: %v", err)
	}
	var progress []string
	up := cluster.Upstream{Node: cluster.Node{Name: "node-a", Address: a.Address}, FencingToken: "1"}
	up.Ports.Postgres, b.SystemID = a.Port, o.SystemID
	must(t, b.Clone(ctx, up, func(s string) { progress = append(progress, s) }))
	if len(progress) == 0 {
		t.Error("a clone reports no progress")
	}
	must(t, pgtest.PrepareBoot(b.DataDir))
	b.Start(t)
	for now, _ := b.Observe(ctx); !now.Streaming || now.Ahead == nil; now, _ = b.Observe(ctx) {
		if time.Sleep(20 * time.Millisecond); ctx.Err() != nil {
			t.Fatalf("the standby does not stream: %+v", now)
		}
	}
	end, err := b.Detach(ctx)
	if err != nil || end.Timeline != began.Timeline {
		t.Errorf("detached at %s: %v", end, err)
	}
	must(t, b.PrepareCatchUp(ctx))
	b.SystemID = "1"
	if err := b.Rewind(ctx, up, func(string) {}); !errors.Is(err, pgrepl.ErrRunning) {
		t.Errorf("rewind under a running server: %v", err)
	}
}

// Another database has no role for understudy, so only its pg_control can identify it. A member
// does not clone over it. It does clone over a pg_control that is destroyed.
func TestForeignDatabase(t *testing.T) {
	ctx := t.Context()
	b := newRig(t, pgtest.NewCA(t), "node-b", "127.10.7.9")
	control, err := b.direct.Data.ControlData(ctx)
	must(t, err)
	expectID := func(when, want string) {
		t.Helper()
		if o, _ := b.Observe(ctx); o.SystemID != want {
			t.Errorf("%s: got the system identifier %q, want %q", when, o.SystemID, want)
		}
	}
	expectID("stopped", control.SystemID)
	b.SystemID = "1"
	up := cluster.Upstream{Node: cluster.Node{Name: "node-a", Address: "127.10.7.10"}}
	if err := b.Clone(ctx, up, func(string) {}); !errors.Is(err, pgrepl.ErrForeign) {
		t.Errorf("clone over another database: %v", err)
	}
	for _, fill := range []string{"\x00", "x"} {
		must(t, os.WriteFile(filepath.Join(b.DataDir, "global/pg_control"), []byte(strings.Repeat(fill, 8192)), 0o600))
		expectID("overwritten", "")
		if err := b.Clone(ctx, up, func(string) {}); errors.Is(err, pgrepl.ErrForeign) {
			t.Errorf("clone over a destroyed pg_control: %v", err)
		}
	}
	must(t, os.Remove(filepath.Join(b.DataDir, "global/pg_control")))
	expectID("missing", "")
}

// A canceled call returns soon, once the work has stopped. The work also stops when the caller
// dies.
func TestCallersGiveUp(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.3")
	a.boot(t)
	a.Freeze(t)
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err := a.Promote(ctx)
	if !errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("promote a frozen server: %v", err)
	}
	conn, err := net.Dial("unix", a.socket)
	must(t, err)
	must(t, json.NewEncoder(conn).Encode(map[string]string{"verb": "promote", "args": ""}))
	must(t, conn.Close())
	ended := make(chan struct{})
	go func() { a.stop(); close(ended) }() // waits for all calls
	select {
	case <-ended:
	case <-time.After(time.Minute):
		t.Error("a call is still running")
	}
	a.Thaw(t)
}

// Without a helper everything is unknown. Only Probe waits for a helper that restarts, because a
// failed probe would release the leader lock.
func TestHelperIsDown(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.4")
	a.stop()
	if o, err := a.Observe(t.Context()); o.Running != cluster.Unknown || err == nil {
		t.Errorf("%+v", o)
	}
	if err := a.AllowClients(t.Context(), false); !errors.Is(err, helper.ErrUnreachable) {
		t.Errorf("deny clients: %v", err)
	}
	type probeResult struct {
		free int64
		err  error
	}
	probed := make(chan probeResult, 1)
	go func() {
		free, err := a.Probe(t.Context())
		probed <- probeResult{free, err}
	}()
	select {
	case l := <-probed:
		t.Fatalf("Probe returned without a helper: %+v", l)
	case <-time.After(300 * time.Millisecond):
	}
	a.serve(t)
	if l := <-probed; l.err != nil || l.free == 0 {
		t.Errorf("%+v", l)
	}
}

// A runner has no helper, and its client is nil.
func TestNilClient(t *testing.T) {
	var c *helper.Client
	if db, err := c.Observe(t.Context()); err != nil || db.Running != cluster.No || db.Primary != cluster.No {
		t.Errorf("observe: %+v, %v", db, err)
	}
	_, detach := c.Detach(t.Context())
	for _, err := range []error{detach, c.Follow(t.Context(), cluster.Upstream{})} {
		if !errors.Is(err, cluster.ErrNoDatabase) {
			t.Errorf("got %v, want %v", err, cluster.ErrNoDatabase)
		}
	}
}

// A caller can choose only a known verb, and never a path.
func TestCallersAreNotTrusted(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.5")
	a.boot(t)
	for call, want := range map[string]string{
		`{"verb":"shell","args":"id"}`:                        "there is no verb shell",
		`{"verb":"allow-managers","args":["a\nb"]}`:           "node name",
		`{"verb":"history","args":"x"}`:                       "arguments",
		`{"verb":"export","args":{"Dir":"/etc/cron.d/evil"}}`: "export divergence",
	} {
		conn, err := net.Dial("unix", a.socket)
		must(t, err)
		_, err = io.WriteString(conn, call+"\n")
		must(t, err)
		var answer struct {
			Done  bool
			Error string
		}
		must(t, json.NewDecoder(conn).Decode(&answer))
		must(t, conn.Close())
		if !answer.Done || !strings.Contains(answer.Error, want) {
			t.Errorf("%s: %+v", call, answer)
		}
	}
	if _, err := os.Stat("/etc/cron.d/evil"); err == nil {
		t.Error("the helper wrote to a path that the caller chose")
	}
}

// The quorum is in effect already. The server must read the new rules for clients all the same.
func testPreparePromotion(ctx context.Context, t *testing.T, a *rig) {
	must(t, a.PreparePromotion(ctx, "1", []string{"node-b"}, cluster.Quorum{}))
	client := fmt.Sprintf("host=%s port=%d user=%s dbname=postgres", a.direct.SocketDir, a.direct.Port, pgrepl.JobsRole)
	if _, err := pgx.Connect(ctx, client); err == nil || !strings.Contains(err.Error(), "pg_hba.conf rejects") {
		t.Errorf("a client is not denied: %v", err)
	}
}

// A smart shutdown refuses new sessions and waits for the old ones, and ours never end.
func TestSmartShutdownEnds(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.9")
	a.boot(t)
	_, err := a.Observe(t.Context()) // leaves a session in the pool
	must(t, err)
	must(t, syscall.Kill(a.PID(), syscall.SIGTERM))
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		o, _ := a.Observe(t.Context())
		if _, err := os.Stat(filepath.Join(a.DataDir, "postmaster.pid")); err != nil && o.Running == cluster.No {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("the server still runs: %+v", o)
		}
	}
}

// A server that has started without our settings lacks our socket. It must not pass for stopped.
func TestServerWithoutOurSocketMustRestart(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.9")
	a.boot(t)
	reason := func() string {
		db, _ := a.Observe(t.Context())
		return db.RestartReason()
	}
	if got := reason(); got != "" {
		t.Errorf("with the socket: %s", got)
	}
	a.direct.Close()
	must(t, os.Remove(filepath.Join(a.SocketDir, ".s.PGSQL."+strconv.Itoa(a.Port))))
	if reason() == "" {
		t.Error("a server without the socket need not restart")
	}
	a.Kill(t) // postmaster.pid stays
	if got := reason(); got != "" {
		t.Errorf("without a server: %s", got)
	}
}

// At a boot, the server may start before the host has the node's address, or before a name for that
// address resolves. PostgreSQL only warns and never listens there. Here the bind fails because the
// port is taken, which has the same effect.
func TestServerThatMissedItsAddressMustRestart(t *testing.T) {
	t.Run("address", func(t *testing.T) { testMissedAddress(t, "127.10.7.11", "127.10.7.11") })
	t.Run("name", func(t *testing.T) { testMissedAddress(t, "127.0.0.1", "localhost") })
}

// testMissedAddress runs a node on address, which listen_addresses spells as entry.
func testMissedAddress(t *testing.T, address, entry string) {
	const loopback = "127.10.7.12"
	a := newRig(t, pgtest.NewCA(t), "node-a", address)
	a.Address = loopback // where Start waits for the server
	reason := func() string {
		db, err := a.Observe(t.Context())
		must(t, err)
		return db.RestartReason()
	}
	listenOn := func(list string) {
		must(t, os.WriteFile(filepath.Join(filepath.Dir(a.ConfigFile), "conf.d/zz.conf"), []byte("listen_addresses = '"+list+"'\n"), 0o644))
	}
	listenOn(loopback + "," + entry)
	taken, err := net.Listen("tcp", net.JoinHostPort(address, strconv.Itoa(a.Port)))
	must(t, err)
	defer taken.Close()
	a.boot(t)
	if got := reason(); got != "" {
		t.Errorf("while a restart would not help: %s", got)
	}
	must(t, taken.Close())
	if reason() == "" {
		t.Errorf("the server need not restart, and its port check says: %v", a.direct.Monitor.Ping(t.Context()))
	}

	for _, list := range []string{loopback + "," + entry, loopback} { // the second is the operator's choice
		a.Stop(t)
		listenOn(list)
		a.Start(t)
		if got := reason(); got != "" {
			t.Errorf("after a restart on %s: %s", list, got)
		}
	}
}

// Any local user can take the port while the server restarts. Clients would then reach that user.
func TestPortCheckNoticesAnotherUsersListener(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: PostgreSQL cannot run as another user")
		return
	}
	const address, loopback = "127.10.7.13", "127.10.7.14"
	a := newRig(t, pgtest.NewCA(t), "node-a", address)
	a.Address = loopback // where Start waits for the server
	must(t, os.WriteFile(filepath.Join(filepath.Dir(a.ConfigFile), "conf.d/zz.conf"),
		[]byte("listen_addresses = '"+loopback+","+address+"'\n"), 0o644))
	taken, err := net.Listen("tcp", net.JoinHostPort(address, strconv.Itoa(a.Port)))
	must(t, err)
	defer taken.Close()
	a.boot(t)
	if err := a.direct.Monitor.Ping(t.Context()); err == nil || !strings.Contains(err.Error(), "UID 0") {
		t.Errorf("root has the port, and the check says: %v", err)
	}
	must(t, taken.Close())
	a.Stop(t)
	a.Start(t)
	must(t, a.direct.Monitor.Ping(t.Context()))
}

// Without the folder, a former active node can neither export its writes nor rejoin.
func TestReportsFilesThatItCannotUse(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.9")
	a.boot(t)
	must(t, a.direct.Data.MarkComplete(t.Context()))
	report, err := a.ApplyShared(t.Context(), nil)
	if err != nil || report.Problem != "" {
		t.Fatalf("the helper can create the folder, but reports %q: %v", report.Problem, err)
	}
	must(t, os.WriteFile(filepath.Join(a.SocketDir, "divergence"), nil, 0o600)) // also stops root
	report, err = a.ApplyShared(t.Context(), nil)
	if err != nil || !strings.Contains(report.Problem, "systemctl restart understudy-postgres-helper") {
		t.Errorf("the problem is %q: %v", report.Problem, err)
	}
	// That advice must wait while the helper would not start again.
	must(t, os.Mkdir(filepath.Join(a.SocketDir, "understudy.yaml"), 0o700)) // not even root can read that
	report, err = a.ApplyShared(t.Context(), nil)
	if err != nil || !strings.Contains(report.Problem, "cannot start again") || !strings.Contains(report.Problem, "understudy.yaml") {
		t.Errorf("the problem is %q: %v", report.Problem, err)
	}
}
