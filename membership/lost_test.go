package membership

import (
	"encoding/json"
	"errors"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/services"
)

// lostHost returns a host with a member's credentials and no record.
func lostHost(t *testing.T) *node.Host {
	me, err := user.Current()
	if err != nil {
		t.Fatal(err)
	}
	h := host(t)
	h.Certs = certs.Dir(h.Layout.SSL)
	h.Config.Services.Manager, h.Config.Services.Always = "exec", []string{"app.service"}
	h.Config.Postgres.DataDir = filepath.Join(h.Layout.Root, "data")
	h.Config.Postgres.ConfigFile = filepath.Join(h.Layout.Root, "conf/postgresql.conf")
	h.Config.Postgres.BinDir, h.Config.Postgres.User, h.Config.Postgres.Unit = "/usr/bin", me.Username, "db.service"
	touch(t, h.Certs.CertFile(), h.Layout.OperatorToken())
	return h
}

func touch(t *testing.T, files ...string) {
	for _, file := range files {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)); err != nil {
			t.Fatal(err)
		}
	}
}

// recordUnits serves as the host's init. It returns what was asked, such as "stop db.service".
func recordUnits(t *testing.T, h *node.Host, failing ...string) func() []string {
	h.Layout.Run = t.TempDir()
	l, err := net.Listen("unix", h.Layout.InitSocket())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	var mu sync.Mutex
	var asked []string
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			var r services.Request
			_ = json.NewDecoder(c).Decode(&r)
			mu.Lock()
			request := string(r.Op) + " " + r.Unit
			asked = append(asked, request)
			mu.Unlock()
			if !slices.Contains(failing, request) { // those get no answer
				_ = json.NewEncoder(c).Encode(services.Response{})
			}
			c.Close()
		}
	}()
	return func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(asked)
	}
}

func TestLostStateIsRefused(t *testing.T) {
	for _, command := range []string{"start", "join"} {
		if err := begin(t.Context(), lostHost(t), command, Request{Address: "10.0.0.1"}); !errors.Is(err, node.ErrLostState) {
			t.Errorf("%s: %v", command, err)
		}
	}
	if err := Preflight(t.Context(), lostHost(t)); !errors.Is(err, node.ErrLostState) {
		t.Errorf("preflight: %v", err)
	}
}

// Teardown needs no record. It starts nothing, and leaves a runner's own PostgreSQL alone.
func TestLostTeardown(t *testing.T) {
	for _, manager := range []bool{true, false} {
		h := lostHost(t)
		asked := recordUnits(t, h)
		if manager {
			touch(t, h.PostgresDropIn(), pgrepl.StaticFile(h.Config.Postgres.ConfigFile))
		}
		if _, err := Teardown(t.Context(), h, false, func(string, bool, error) {}); err != nil {
			t.Fatal(err)
		}
		for request, want := range map[string]bool{
			"stop " + handlerUnit: true, "disable " + consulUnit: true, "stop app.service": true,
			"stop db.service": manager, "disable db.service": manager, "start db.service": false, "enable db.service": false,
		} {
			if slices.Contains(asked(), request) != want {
				t.Errorf("manager %v: want %q to be %v in %q", manager, request, want, asked())
			}
		}
		h.Record = node.Record{}
		if _, err := Teardown(t.Context(), h, false, nil); !errors.Is(err, node.ErrNotMember) {
			t.Errorf("manager %v: something is left: %v", manager, err)
		}
		if err := begin(t.Context(), h, "join", Request{Address: "10.0.0.1"}); err != nil {
			t.Errorf("manager %v: join: %v", manager, err)
		}
	}
}
