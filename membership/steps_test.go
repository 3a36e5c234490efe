package membership

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// host returns a fresh host.
func host(t *testing.T) *node.Host {
	return &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
}

func TestBegin(t *testing.T) {
	alpha := Request{Name: "alpha", Address: "10.0.0.1"}
	begun := node.Record{Command: "join", Node: cluster.Node{Name: "alpha", Address: "10.0.0.1"}, Done: []string{"check this host", "request admission"}}
	refused := begun
	refused.Done = begun.Done[:1]
	member := begun
	member.Member = true
	tearingDown := node.Record{Command: teardown, Member: true, Node: begun.Node}
	for name, c := range map[string]struct {
		record  node.Record
		command string
		request Request
		is      string // the name afterwards
		err     string
	}{
		"a fresh host":                        {command: "start", request: alpha, is: "alpha"},
		"a name made of the address":          {command: "start", request: Request{Address: "10.0.0.7"}, is: "node-10-0-0-7"},
		"a name made of a long IPv6 address":  {command: "start", request: Request{Address: "2001:db8:1111:2222:3333:4444:5555:6666"}, is: "node-1-db8-1111-2222-3333-4444-5555-6666"},
		"an IPv6 address that ends in zeros":  {command: "start", request: Request{Address: "fd00:1::"}, is: "node-fd00-1--0"},
		"a link-local address":                {command: "start", request: Request{Address: "fe80::1"}, err: "link-local"},
		"refused, then with another name":     {refused, "join", Request{Name: "beta", Address: "10.0.0.1"}, "beta", ""},
		"refused, then the other command":     {refused, "start", alpha, "alpha", ""},
		"begun, and repeated":                 {begun, "join", alpha, "alpha", ""},
		"begun, and repeated without a name":  {begun, "join", Request{Address: "10.0.0.1"}, "alpha", ""},
		"begun, then with another name":       {begun, "join", Request{Name: "beta", Address: "10.0.0.1"}, "", "as alpha at 10.0.0.1"},
		"begun, then with another address":    {begun, "join", Request{Name: "alpha", Address: "10.0.0.2"}, "", "as alpha at 10.0.0.1"},
		"begun, then the other command":       {begun, "start", alpha, "", "an unfinished 'understudy cluster join'"},
		"a member":                            {member, "join", alpha, "", "already a member of a cluster: it is alpha"},
		"an interrupted teardown":             {tearingDown, "start", alpha, "", "an unfinished 'understudy cluster teardown'"},
		"no address":                          {command: "start", err: "give --cluster-host-ip"},
		"a hostname":                          {command: "start", request: Request{Address: "localhost"}, err: "--cluster-host-ip"},
		"a bad name":                          {command: "start", request: Request{Address: "10.0.0.1", Name: "Not Good"}, err: "Not Good"},
		"a runner":                            {command: "join", request: Request{Name: "alpha", Address: "10.0.0.1", Kind: cluster.Runner}, is: "alpha"},
		"no such kind":                        {command: "join", request: Request{Address: "10.0.0.1", Kind: "walker"}, err: `"walker" is not a kind of member`},
		"a cluster of runners":                {command: "start", request: Request{Address: "10.0.0.1", Kind: cluster.Runner}, err: "start the cluster on a manager"},
		"begun, then as another kind":         {begun, "join", Request{Address: "10.0.0.1", Kind: cluster.Runner}, "", "repeat it with that kind"},
		"refused as another version, renewed": {refused, "join", alpha, "alpha", ""},
	} {
		h := host(t)
		h.Record = c.record
		h.Record.Node.Version = "old"
		err := begin(t.Context(), h, c.command, c.request)
		switch {
		case c.err != "":
			if err == nil || !strings.Contains(err.Error(), c.err) {
				t.Errorf("%s: %v", name, err)
			}
		case err != nil:
			t.Errorf("%s: %v", name, err)
		case h.Record.Node.Name != c.is || h.Record.Command != c.command:
			t.Errorf("%s: %+v", name, h.Record)
		case len(c.record.Done) < 2 && h.Record.Node.Version != node.Version:
			t.Errorf("%s: still says version %q", name, h.Record.Node.Version)
		}
	}
}

// A host that was wiped by hand can still have them. They would win against a younger cluster's.
func TestBeginDeletesTheRevisionsOfAFormerCluster(t *testing.T) {
	for _, done := range [][]string{nil, {"check this host", admissionStep}} {
		h := host(t)
		h.Record = node.Record{Command: "join", Node: cluster.Node{Address: "10.0.0.1"}, Done: done}
		revisions := h.Layout.ConfigRevisions()
		if err := errors.Join(os.MkdirAll(revisions, 0o700), begin(t.Context(), h, "join", Request{Address: "10.0.0.1"})); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(revisions); (err == nil) != h.Record.HasBegun() {
			t.Errorf("after the steps %q, the revisions stay: %t", done, err == nil)
		}
	}
}

// An interrupted command continues after its last completed step.
func TestRun(t *testing.T) {
	h := host(t)
	var did, shown []string
	broken := errors.New("no disk")
	fail := true
	steps := []step{
		{"one", func(context.Context) error { did = append(did, "one"); return nil }},
		{"two", func(context.Context) error {
			did = append(did, "two")
			if fail {
				return broken
			}
			return nil
		}},
	}
	show := func(name string, done bool, err error) {
		if done && err == nil {
			name += " done"
		}
		shown = append(shown, name)
	}
	if err := runResumable(t.Context(), h, steps, show); !errors.Is(err, broken) || !strings.HasPrefix(err.Error(), "two: ") {
		t.Errorf("run: %v", err)
	}
	r, err := node.LoadRecord(h.Layout.Membership())
	if err != nil || r.Member || !slices.Equal(r.Done, []string{"one"}) {
		t.Errorf("the record is %+v, %v", r, err)
	}
	fail, h.Record = false, r
	if err := runResumable(t.Context(), h, steps, show); err != nil {
		t.Error(err)
	}
	if r, err := node.LoadRecord(h.Layout.Membership()); err != nil || !r.Member {
		t.Errorf("the record is %+v, %v", r, err)
	}
	if want := []string{"one", "two", "two"}; !slices.Equal(did, want) {
		t.Errorf("did %v", did)
	}
	if want := []string{"one", "one done", "two", "two", "two", "two done"}; !slices.Equal(shown, want) {
		t.Errorf("showed %v", shown)
	}
}

// An interrupted step reports the interruption, whatever error it returns.
func TestRunInterrupted(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	steps := []step{{"one", func(context.Context) error {
		cancel()
		return errors.New("signal: terminated")
	}}}
	err := runResumable(ctx, host(t), steps, func(string, bool, error) {})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("run: %v", err)
	}
}

// A clone may take any time, and uses up none of the next step's.
func TestStepTimeoutSparesTheClone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		takes := func(name string, d time.Duration) step {
			return step{name, func(ctx context.Context) error { return wait.Sleep(ctx, d) }}
		}
		steps := []step{takes(cloneStep, 10*time.Hour), takes("slow", 14*time.Minute), takes("stuck", 16*time.Minute)}
		err := runResumable(t.Context(), host(t), withStepTimeout(steps, 15*time.Minute), func(string, bool, error) {})
		if !errors.Is(err, context.DeadlineExceeded) || !strings.HasPrefix(err.Error(), "stuck: ") {
			t.Errorf("run: %v", err)
		}
	})
}

// The second of two concurrent runs is refused.
func TestLockHost(t *testing.T) {
	h := host(t)
	free, err := lockHost(h)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := lockHost(h); err == nil || !strings.Contains(err.Error(), "is running on this host") {
		t.Errorf("the second: %v", err)
	}
	free()
	again, err := lockHost(h)
	if err != nil {
		t.Fatal(err)
	}
	again()
}
