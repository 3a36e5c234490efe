package registry_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// aclServer is a server with the tokens of three nodes: its own node m, another manager o, and a
// runner r.
type aclServer struct {
	*registrytest.Server
	root    *registry.Client
	secrets map[string]registry.Secrets // by node
}

func secrets() registry.Secrets {
	s := registry.Secrets{}
	for _, h := range registry.Holders() {
		s[h] = registry.NewSecret()
	}
	return s
}

func newACLServer(t *testing.T, address string) *aclServer {
	t.Helper()
	own := secrets()
	g := &aclServer{secrets: map[string]registry.Secrets{"m": own, "o": secrets(), "r": secrets()}}
	g.Server = registrytest.StartWith(t, registry.AgentConfig{
		Name: "m", Address: address, Bootstrap: true, DataDir: t.TempDir(), Tokens: own,
	})
	g.root = g.Client()
	for name, s := range g.secrets {
		n := cluster.Node{Name: name, Kind: cluster.Manager}
		if name == "r" {
			n.Kind = cluster.Runner
		}
		must(t, g.root.ACL.Grant(t.Context(), n, s))
		must(t, g.root.ACL.Grant(t.Context(), n, s)) // once more
	}
	must(t, g.root.Store.CreateCluster(t.Context(), cluster.Info{ID: "c1", Schema: cluster.Schema}))
	must(t, g.root.Store.AddNode(t.Context(), cluster.Node{Name: "m", Address: address}))
	return g
}

// as returns a client with a holder's token on a node, or without a token if the name is empty.
func (g *aclServer) as(t *testing.T, node string, h registry.Holder) (*registry.Client, *api.Client) {
	t.Helper()
	c, err := registry.Open(registry.Config{Address: g.Address, Token: g.secrets[node][h]})
	must(t, err)
	t.Cleanup(c.Close)
	raw, err := api.NewClient(&api.Config{Address: g.Address, Token: g.secrets[node][h]})
	must(t, err)
	return c, raw
}

// operation is an operation that a token may or may not allow.
type operation func(context.Context, *registry.Client, *api.Client) error

func put(key string) operation {
	return func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, err := raw.KV().Put(&api.KVPair{Key: key, Value: []byte("{}")}, nil)
		return err
	}
}

func get(key string) operation {
	return func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, _, err := raw.KV().Get(key, nil)
		return err
	}
}

// service registers a service directly with the servers, bypassing the agent.
func service(node, name string) operation {
	return func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, err := raw.Catalog().Register(&api.CatalogRegistration{Node: node, Address: "127.10.1.61", SkipNodeUpdate: true,
			Service: &api.AgentService{ID: "x-" + name, Service: name}}, nil)
		return err
	}
}

func session(node string) operation {
	return func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, _, err := raw.Session().CreateNoChecks(&api.SessionEntry{Node: node, TTL: "10s"}, nil)
		return err
	}
}

func checks(ctx context.Context, c *registry.Client, _ *api.Client) error {
	if err := c.Checks.Register(ctx, "m", map[cluster.Check]time.Duration{cluster.CheckAnswer: time.Hour}); err != nil {
		return err
	}
	return c.Checks.Post(ctx, cluster.CheckAnswer, true, "")
}

func view(ctx context.Context, c *registry.Client, _ *api.Client) error {
	v, err := c.Store.View(ctx)
	if err == nil && v.Info == nil {
		err = fmt.Errorf("view: %w", registry.ErrRefused) // Consul leaves out what may not be read
	}
	return err
}

func announce(ctx context.Context, c *registry.Client, _ *api.Client) error {
	return c.Agent.Announce(ctx, manager("m"), cluster.RoleActive, "02:00:00:00:00:01", time.Minute)
}

func refused(err error) bool {
	var status api.StatusError
	return errors.Is(err, registry.ErrRefused) || errors.As(err, &status) && status.Code == 403
}

// operations lists everything that TestTokensOfDaemons tries with each token.
var operations = map[string]operation{
	"read the state":        view,
	"write the elected key": put("understudy/elected"), "write the leader key": put("understudy/leader"), "write the sync set": put("understudy/sync"),
	"write options": put("understudy/cluster"), "write its own node": put("understudy/nodes/m"), "write another node": put("understudy/nodes/o"),
	"remove a node": put("understudy/removed/o"), "write events": put("understudy-events/x"),
	"write alerts": put("understudy-alerts"), "write users": put("understudy-users"), "write backups": put("understudy-backups"),
	"read join tokens": get("understudy-tokens/x"), "create join tokens": put("understudy-tokens/x"), "write elsewhere": put("elsewhere"),
	"post its checks": checks, "register another node's checks": service("m", "understudy-o"),
	"announce its role": announce, "announce a runner": service("m", "runners"), "register any service": service("m", "web"),
	"create a session": session("m"), "create another node's session": session("o"),
	"see health": func(ctx context.Context, c *registry.Client, _ *api.Client) error {
		h, err := c.Checks.Health(ctx)
		if err == nil && len(h) == 0 {
			err = registry.ErrRefused
		}
		return err
	},
	"see members": func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		members, err := raw.Agent().Members(false)
		if err == nil && len(members) == 0 {
			err = registry.ErrRefused
		}
		return err
	},
	"reload the agent": func(ctx context.Context, c *registry.Client, _ *api.Client) error { return c.Agent.Reload(ctx) },
	"read the Raft configuration": func(ctx context.Context, c *registry.Client, _ *api.Client) error {
		_, err := c.Raft.Servers(ctx)
		return err
	},
	"read the gossip keys": func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, err := raw.Operator().KeyringList(nil)
		if err != nil && !refused(err) {
			err = nil // there is no keyring without encryption
		}
		return err
	},
	"list tokens": func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, _, err := raw.ACL().TokenList(nil)
		return err
	},
	"create tokens": func(_ context.Context, _ *registry.Client, raw *api.Client) error {
		_, _, err := raw.ACL().TokenCreate(&api.ACLToken{}, nil)
		return err
	},
}

// Each token allows what its holder needs, and nothing else.
func TestTokensOfDaemons(t *testing.T) {
	g := newACLServer(t, "127.10.1.61")
	_, err := rawClient(t, g.Server).Catalog().Register(&api.CatalogRegistration{Node: "o", Address: "127.10.1.60"}, nil)
	must(t, err)
	for _, who := range []struct {
		node   string
		holder registry.Holder
		may    []string // everything else is denied
	}{
		{"", "", nil}, // without a token
		{"m", registry.HolderAgent, []string{"see health", "see members"}}, // its own
		{"m", registry.HolderDNS, []string{"see health", "see members"}},
		{"m", registry.HolderCheckRunner, []string{"read the state", "post its checks", "see health", "see members"}},
		{"m", registry.HolderConsulWatcher, []string{"read the state", "see health", "see members", "reload the agent", "read the Raft configuration"}},
		{"m", registry.HolderFileSync, []string{"read the state", "write events"}},
		{"m", registry.HolderHandlerRunner, []string{"read the state", "write the elected key", "write the leader key", "write the sync set", "write events",
			"read join tokens", "announce its role", "create a session", "create another node's session", "see health", "see members", "reload the agent"}}, // a renewal needs the same permission
		{"m", registry.HolderOperator, []string{"read the state", "write the elected key", "write the leader key", "write the sync set", "write options", "write its own node",
			"write another node", "remove a node", "write events", "write alerts", "write users", "read join tokens", "create join tokens", "see health",
			"see members", "read the Raft configuration", "read the gossip keys", "list tokens", "create tokens", "write backups"}},
		{"m", registry.HolderBackupRunner, []string{"read the state", "write events", "write backups"}},
		{"m", registry.HolderJobRunner, []string{"read the state", "write events"}},
		{"r", registry.HolderJobRunner, []string{"read the state"}},
		{"m", registry.HolderMonitor, []string{"read the state", "write options", "write events", "write alerts", "see health", "see members"}},
		{"r", registry.HolderMonitor, []string{"read the state", "see health", "see members"}},
		{"r", registry.HolderHandlerRunner, []string{"read the state", "announce a runner", "see health", "see members"}},
		{"r", registry.HolderConsulWatcher, []string{"read the state", "see health", "see members"}},
		{"r", registry.HolderFileSync, []string{"read the state"}},
		{"r", registry.HolderOperator, []string{"read the state", "see health", "see members", "read the Raft configuration"}},
	} {
		t.Run(who.node+" "+string(who.holder), func(t *testing.T) {
			c, raw := g.as(t, who.node, who.holder)
			allowed := map[string]bool{}
			for _, what := range who.may {
				if operations[what] == nil {
					t.Fatalf("unknown operation %q", what)
				}
				allowed[what] = true
			}
			for what, try := range operations {
				switch err := try(t.Context(), c, raw); {
				case allowed[what] && err != nil:
					t.Errorf("%s: got %v, want it allowed", what, err)
				case !allowed[what] && !refused(err):
					t.Errorf("%s: got %v, want it refused", what, err)
				}
			}
		})
	}
	// Consul would leave out, without an error, what the token may not read.
	other, _ := g.as(t, "o", registry.HolderHandlerRunner)
	if macs, err := other.Agent.MACs(t.Context()); err != nil || macs["m"] == "" {
		t.Errorf("another manager's handler-runner read %v, %v; want the MAC address of m", macs, err)
	}
	// DNS queries carry no token, so the agent uses its DNS token.
	if list, err := registrytest.Lookup(t.Context(), g.Config.DNSAddress(), cluster.RoleActive); err != nil || len(list) != 1 {
		t.Errorf("DNS returned %v, %v; want one active node", list, err)
	}
}

// A removed node can only read its tombstone and leave.
func TestTokensOfRemovedNode(t *testing.T) {
	ctx := t.Context()
	g := newACLServer(t, "127.10.1.62")
	before := g.secrets["m"]
	g.secrets["operator"] = g.secrets["o"] // of the node on which the command runs
	by, _ := g.as(t, "operator", registry.HolderOperator)
	must(t, by.Store.RemoveNode(ctx, "m", "o"))
	for range 2 { // it may be repeated
		must(t, by.ACL.Revoke(ctx, "m"))
	}
	for _, h := range registry.Holders() {
		c, raw := g.as(t, "m", h)
		if err := view(ctx, c, raw); (err == nil) != (h == registry.HolderHandlerRunner) {
			t.Errorf("%s reads the state: %v", h, err)
		}
		for what, try := range map[string]operation{
			"its node": put("understudy/nodes/m"), "the leader": put("understudy/leader"), "events": put("understudy-events/x"), "a service": service("m", "understudy"), "a session": session("m"),
		} {
			if err := try(ctx, c, raw); !refused(err) {
				t.Errorf("%s may write %s: %v", h, what, err)
			}
		}
	}
	c, raw := g.as(t, "m", registry.HolderHandlerRunner)
	v, err := c.Store.View(ctx)
	must(t, err)
	if v.Removed["m"].By != "o" || len(v.Nodes) != 0 {
		t.Errorf("the removed node reads %+v, want its tombstone and no members", v)
	}
	must(t, c.Agent.Reload(ctx))

	// If the node joins again, its old tokens gain nothing, not even between two requests.
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: g.Address})
	proxy.ModifyResponse = func(r *http.Response) error {
		if err := put("understudy/leader")(ctx, c, raw); !refused(err) {
			t.Errorf("the old token may write the leader after %s %s: %v", r.Request.Method, r.Request.URL.Path, err)
		}
		return nil
	}
	front := httptest.NewServer(proxy)
	defer front.Close()
	watched, err := registry.Open(registry.Config{Address: front.Listener.Addr().String(), Token: g.secrets["o"][registry.HolderOperator]})
	must(t, err)
	defer watched.Close()
	now := secrets()
	must(t, watched.ACL.Grant(ctx, cluster.Node{Name: "m", Kind: cluster.Manager}, now))
	if err := view(ctx, c, raw); !refused(err) {
		t.Errorf("the old token: got %v, want it refused", err)
	}
	g.secrets["m"] = now
	c, raw = g.as(t, "m", registry.HolderHandlerRunner)
	must(t, put("understudy/leader")(ctx, c, raw))
	if before[registry.HolderAgent] == now[registry.HolderAgent] {
		t.Error("the new secret equals the old one")
	}

	// An operator can remove the local node.
	must(t, by.ACL.Revoke(ctx, "o"))
	if _, err := by.Raft.Servers(ctx); !refused(err) {
		t.Errorf("a revoked operator token: got %v, want it refused", err)
	}
}

// Join tokens can be created concurrently.
func TestTokensOfManyAdmissions(t *testing.T) {
	g := newACLServer(t, "127.10.1.67")
	made := make(chan error)
	for i := range 8 {
		go func() {
			made <- g.root.ACL.CreateAdmission(t.Context(), fmt.Sprint(i), registry.NewSecret(), time.Minute)
		}()
	}
	for range 8 {
		must(t, <-made)
	}
}

// An admission token can only add members, and ends with its join token.
func TestTokensOfAdmission(t *testing.T) {
	ctx := t.Context()
	g := newACLServer(t, "127.10.1.63")
	secret := registry.NewSecret()
	now := time.Now()
	must(t, g.root.Tokens.Create(ctx, registry.Token{ID: "j", Created: now, Expires: now.Add(time.Hour)}))
	for range 2 {
		must(t, g.root.ACL.CreateAdmission(ctx, "j", secret, time.Hour))
	}
	handler, _ := g.as(t, "m", registry.HolderHandlerRunner)
	admission, err := handler.As(secret)
	must(t, err)
	all, by := func(string) bool { return true }, registry.TokenUse{Node: "n", Kind: cluster.Manager, Key: "k"}
	must(t, handler.Tokens.Check(ctx, "j", all, by, now))
	want(t, handler.Tokens.Use(ctx, "j", all, by, now), registry.ErrRefused)
	must(t, admission.Tokens.Use(ctx, "j", all, by, now))
	n, made := cluster.Node{Name: "n", Address: "127.10.1.64", Kind: cluster.Manager}, secrets()
	want(t, handler.Store.AddNode(ctx, n), registry.ErrRefused)
	want(t, handler.ACL.Grant(ctx, n, made), registry.ErrRefused)
	must(t, admission.Store.AddNode(ctx, n))
	must(t, admission.ACL.Grant(ctx, n, made))
	delete(made, registry.HolderDNS)
	if err := admission.ACL.Grant(ctx, n, made); err == nil {
		t.Error("Grant accepted a node without all its tokens")
	}
	if _, err := admission.Store.View(ctx); err != nil {
		t.Error(err)
	}
	must(t, g.root.Store.RemoveNode(ctx, "n", "m")) // and with it the join token that it has used
	if _, err := admission.Events.List(ctx, now); !refused(err) {
		t.Errorf("after the join token was deleted: got %v, want the admission token refused", err)
	}
}

// A server without a leader still resolves tokens, so checks and sessions behave as before.
func TestTokensWithoutLeader(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*deadline)
	defer cancel()
	g := newACLServer(t, "127.10.1.65")
	other := registrytest.StartWith(t, registry.AgentConfig{Name: "o", Address: "127.10.1.66", Join: []string{"127.10.1.65"}, DataDir: t.TempDir(), Tokens: g.secrets["o"]})
	must(t, g.root.Raft.WaitVoter(ctx, "o"))
	c, raw := g.as(t, "m", registry.HolderCheckRunner)
	must(t, checks(ctx, c, raw))
	waitFor(t, "there is a snapshot", func() bool {
		list, err := filepath.Glob(filepath.Join(g.Config.DataDir, "raft/snapshots/*-*/state.bin"))
		return err == nil && len(list) > 0
	})
	other.Kill()
	waitFor(t, "there is no leader", func() bool { _, err := g.root.Store.View(ctx); return errors.Is(err, registry.ErrUnavailable) })
	const rpcHoldTimeout = time.Second // how long a request waits for a leader
	for range 100 {
		start := time.Now()
		must(t, c.Checks.Post(ctx, cluster.CheckAnswer, true, "still"))
		if took := time.Since(start); took >= rpcHoldTimeout {
			t.Fatalf("a post took %s, so it waited for a leader", took)
		}
	}
	watcher, _ := g.as(t, "m", registry.HolderConsulWatcher)
	if _, known, err := watcher.Raft.LeaderHeard(ctx); err != nil || known {
		t.Errorf("leader heard: %t, %v", known, err)
	}

	// A server that starts without a leader resolves them from its last snapshot.
	g.StartAlone()
	must(t, c.Checks.Post(ctx, cluster.CheckAnswer, true, "still"))
	if _, known, err := watcher.Raft.LeaderHeard(ctx); err != nil || known {
		t.Errorf("leader heard after a restart: %t, %v", known, err)
	}
	other.Restart()
	waitFor(t, "there is a leader", func() bool { _, err := g.root.Store.View(ctx); return err == nil })
}

// Consul checks the token of a blocking query only at its start, and answers with the state at its
// end. So a node could begin one before its removal, and read what is written minutes after it.
func TestNoQueryOutlastsItsToken(t *testing.T) {
	g := newACLServer(t, "127.10.1.162")
	_, raw := g.as(t, "m", registry.HolderMonitor)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	var queries sync.WaitGroup
	for _, wait := range []time.Duration{0, time.Hour} { // zero means Consul's default
		queries.Go(func() {
			q := &api.QueryOptions{WaitIndex: 1 << 40, WaitTime: wait}
			if _, _, err := raw.KV().Get("understudy-users", q.WithContext(ctx)); err != nil {
				t.Errorf("a query that asks to wait for %s: %v", wait, err)
			}
		})
	}
	queries.Wait()
}
