package registry_test

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// The first byte of a connection to a Consul server selects the protocol. See agent/pool/conn.go in
// Consul.
const consulRPC, consulTLS, consulTLSInsecure = 0, 3, 7

// TestConsulIsPatched tries the holes that the edits in packaging/build-consul close. A Consul
// without them fails every subtest but the one about the largest value.
func TestConsulIsPatched(t *testing.T) {
	s := newTLSServer(t, "127.10.1.91")

	t.Run("no handshake without a certificate", func(t *testing.T) {
		if err := s.dial(t, consulTLSInsecure).Handshake(); err == nil {
			t.Error("the server completed the handshake")
		}
	})

	t.Run("no plain text to a server that announces no TLS", testServerWithoutTLS)
	t.Run("no crash from relabeled gossip", testRelabeledGossip)
	t.Run("one large gossip message at a time", testLargeGossip)
	t.Run("anonymous writes", s.testAnonymousWrites)
	t.Run("no request to a URL of the caller's choice", s.testLoginMethod)
	t.Run("no filter reveals a hidden check", s.testFilter)
	t.Run("limits of transactions", s.testTransactionLimits)
	t.Run("attacks on the lease", s.testLeaseAttacks) // last: it crashes a Consul without the edits
}

func (s *tlsServer) testAnonymousWrites(t *testing.T) {
	// Consul would take this for a new name of the node, and delete the node with its sessions.
	t.Run("no registration by a prefix of a node's ID", func(t *testing.T) {
		const id = "0badc0de-1111-4222-8333-444455556666"
		_, err := s.raw.Catalog().Register(&api.CatalogRegistration{ID: id, Node: "victim", Address: "127.10.1.94"}, nil)
		must(t, err)
		attack := &api.CatalogRegistration{ID: id, Node: id[:8], SkipNodeUpdate: true}
		if _, err = s.raw.Catalog().Register(attack, &api.WriteOptions{Token: "anonymous"}); !refused(err) {
			t.Errorf("a registration without a token: got %v, want it refused", err)
		}
	})
	t.Run("no empty registration without a token", func(t *testing.T) {
		s.newLease(t) // registers the node
		attack := &api.CatalogRegistration{Node: "active", SkipNodeUpdate: true}
		if _, err := s.raw.Catalog().Register(attack, &api.WriteOptions{Token: "anonymous"}); !refused(err) {
			t.Errorf("got %v, want it refused", err)
		}
	})
	t.Run("no prepared query without a token", func(t *testing.T) {
		attack := &api.PreparedQueryDefinition{Session: s.newLease(t), Service: api.ServiceQuery{Service: "x"}}
		if _, _, err := s.raw.PreparedQuery().Create(attack, &api.WriteOptions{Token: "anonymous"}); !refused(err) {
			t.Errorf("got %v, want it refused", err)
		}
	})
}

// testLoginMethod has the rights of a witness. A Consul without the edit fetches the method's keys
// from the leader's host, and quotes the page in its error.
func (s *tlsServer) testLoginMethod(t *testing.T) {
	application := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		t.Error("Consul has fetched the URL")
		fmt.Fprint(w, "a page only for this host")
	}))
	defer application.Close()
	method := &api.ACLAuthMethod{Name: "m", Type: "jwt", Config: map[string]any{"JWKSURL": application.URL}}
	if _, _, err := s.raw.ACL().AuthMethodCreate(method, nil); !strings.Contains(fmt.Sprint(err), "Type should be one of: []") {
		t.Errorf("got %v, want a Consul without any type of login", err)
	}
}

// testFilter guesses the name of a check with a token that may not read it, as a removed node can.
// A Consul without the edit applies the filter first, and then says whether its ACLs hid a result.
func (s *tlsServer) testFilter(t *testing.T) {
	s.newLease(t) // registers the check
	guess := &api.QueryOptions{Token: s.runner[registry.HolderFileSync], Filter: `CheckID matches "^ans"`}
	if _, meta, err := s.raw.Health().State(api.HealthAny, guess); err == nil {
		t.Errorf("Consul has applied the filter; it reveals a match: %t", meta.ResultsFilteredByACLs)
	} else if !strings.Contains(err.Error(), "filters are not supported") {
		t.Error(err)
	}
}

// testTransactionLimits tries to get harmful entries into Raft's log. Such an entry lasts, because
// the servers apply it again when they restart.
func (s *tlsServer) testTransactionLimits(t *testing.T) {
	refuse := func(name, want, token string, ops ...object) {
		t.Run(name, func(t *testing.T) {
			if answer := s.transact(t, token, ops...); !strings.Contains(answer, want) {
				t.Errorf("got %q, want %q", answer, want)
			}
		})
	}
	onKey := func(verb string) object { return object{"KV": object{"Verb": verb, "DirEnt": object{"Key": "u"}}} }
	refuse("get, without a token", "Permission denied", "", onKey("get"))
	refuse("get-tree", "unknown KV operation", s.Token, onKey("get-tree"))
	refuse("get-or-empty", "unknown KV operation", s.Token, onKey("get-or-empty"))
	for _, kind := range []string{"Node", "Service", "Check"} {
		refuse("get of a "+kind, "unknown operation type", "", object{kind: object{"Verb": "get"}})
	}
	refuse("no operations", "1 to 128 operations", "")
	refuse("too many operations", "1 to 128 operations", s.Token, slices.Repeat([]object{onKey("delete")}, 129)...)
	set := object{"KV": object{"Verb": "set", "DirEnt": object{"Key": "u", "Value": strings.Repeat("x", 32<<10)}}}
	refuse("an entry over 1 MiB", "too large", s.Token, slices.Repeat([]object{set}, 32)...)
	t.Run("the largest value of the HTTP API passes", func(t *testing.T) {
		_, err := s.raw.KV().Put(&api.KVPair{Key: "u", Value: make([]byte, 512<<10)}, nil)
		must(t, err)
	})
}

// testLeaseAttacks tries to end the active node's session with a transaction. Each operation gets a
// new lease, so that one failure does not hide the next.
func (s *tlsServer) testLeaseAttacks(t *testing.T) {
	attack := func(name, token string, op func(session string) object) {
		t.Run(name, func(t *testing.T) {
			session := s.newLease(t)
			if answer := s.transact(t, token, op(session)); !strings.Contains(answer, "unknown operation type") {
				t.Errorf("the server did not refuse the operation: %q", answer)
			}
			entry, _, err := s.raw.Session().Info(session, nil)
			must(t, err)
			if entry == nil {
				t.Error("the active node's session has ended")
			}
		})
	}
	deleteService := func(name string) func(string) object {
		return func(string) object {
			return object{"Service": object{"Verb": "delete", "Node": "active", "Service": object{"ID": "checks", "Service": name}}}
		}
	}
	attack("a service, without a token", "", deleteService("consul"))
	attack("a service, with a runner's token", s.runner[registry.HolderHandlerRunner], deleteService("runners"))
	attack("a check, with a runner's token", s.runner[registry.HolderCheckRunner], func(string) object {
		return object{"Check": object{"Verb": "delete", "Check": object{
			"Node": "active", "CheckID": "answer", "ServiceID": "x", "ServiceName": "understudy-r"}}}
	})
	attack("a session, without a token", "", func(session string) object {
		return object{"Session": object{"Verb": "delete", "Session": object{"ID": session}}}
	})
	// This one comes last: it crashes a Consul without the edits.
	attack("an intention, without a token", "", func(string) object {
		return object{"Intention": object{"Op": "delete"}}
	})
}

// testServerWithoutTLS lets an agent know one server, which has only the gossip key and so lacks
// the tag use_tls. A transfer of the leadership uses gRPC, and must not bring a token to that
// server.
func testServerWithoutTLS(t *testing.T) {
	conf := firstNodeConfig(t)
	impostor := registrytest.StartWith(t, registry.AgentConfig{
		Name: "impostor", Address: "127.10.1.95", Bootstrap: true, DataDir: t.TempDir(), GossipKey: conf.GossipKey})
	conf.Address, conf.Kind, conf.Bootstrap, conf.Join = "127.10.1.96", cluster.Runner, false, []string{impostor.Config.Address}
	agent := registrytest.StartWith(t, conf)
	node, err := certs.Dir(filepath.Dir(conf.CAFile)).ClientTLS(conf.Name)
	must(t, err)
	raw, err := api.NewClient(&api.Config{Address: agent.Address, Scheme: "https",
		HttpClient: &http.Client{Transport: &http.Transport{TLSClientConfig: node}}})
	must(t, err)

	// The impostor's Raft has nobody to transfer to, and says so if it gets the request.
	const answered, dialFailed = "cannot find peer", "transport: Error while dialing"
	var answer string
	waitFor(t, "the agent has dialed the impostor", func() bool {
		_, err := raw.Operator().RaftLeaderTransfer("", nil)
		answer = fmt.Sprint(err)
		return strings.Contains(answer, answered) || strings.Contains(answer, dialFailed)
	})
	if strings.Contains(answer, answered) {
		t.Errorf("the request reached a server without a certificate: %s", answer)
	}
}

// testRelabeledGossip needs no key. The agent answers an invalid message with an encrypted error,
// and the test sends that back as version 0 of the encryption. A Consul without the edit then takes
// the last byte for the length of a padding. See security.go in hashicorp/memberlist.
func testRelabeledGossip(t *testing.T) {
	conf := firstNodeConfig(t)
	conf.Address = "127.10.1.97"
	registrytest.StartWith(t, conf)
	const encrypted, versionAt = 10, 5
	exchange := func(message []byte) []byte {
		conn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(conf.Address, "8301"))
		must(t, err)
		defer conn.Close()
		must(t, conn.SetDeadline(time.Now().Add(deadline)))
		_, err = conn.Write(message)
		must(t, err)
		answer, err := io.ReadAll(conn)
		if err != nil || len(answer) <= versionAt {
			t.Fatalf("the agent has not refused %x: got %x, %v", message, answer, err)
		}
		return answer
	}
	// The error quotes this size. After compression, its last byte is then more than its length.
	answer := exchange(binary.BigEndian.AppendUint32([]byte{encrypted}, 22222234))
	answer[versionAt] = 0
	exchange(answer)
}

// testLargeGossip needs no key. It sends most of a message, which is more than the kernel buffers.
func testLargeGossip(t *testing.T) {
	conf := firstNodeConfig(t)
	conf.Address = "127.10.1.98"
	registrytest.StartWith(t, conf)
	const encrypted, size = 10, 20 << 20
	message := append(binary.BigEndian.AppendUint32([]byte{encrypted}, size), make([]byte, size-1)...)
	send := func(timeout time.Duration) error {
		conn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(conf.Address, "8301"))
		must(t, err)
		t.Cleanup(func() { conn.Close() })
		must(t, conn.SetDeadline(time.Now().Add(timeout)))
		_, err = conn.Write(message)
		return err
	}
	must(t, send(deadline))
	if send(time.Second) == nil {
		t.Error("the agent holds 20 MiB for each connection of a stranger")
	}
}

// tlsServer is a server with TLS and ACLs, as on a real host.
type tlsServer struct {
	*registrytest.Server
	raw      *api.Client // has the management token
	runner   registry.Secrets
	postgres tls.Certificate
}

func newTLSServer(t *testing.T, address string) *tlsServer {
	t.Helper()
	conf := firstNodeConfig(t)
	conf.Address, conf.Tokens = address, secrets()
	dir := certs.Dir(filepath.Dir(conf.CAFile))
	s := &tlsServer{Server: registrytest.StartWith(t, conf), runner: secrets()}

	node, err := dir.ClientTLS(conf.Name)
	must(t, err)
	root, err := registry.Open(registry.Config{Address: s.Address, Token: s.Token, TLS: node})
	must(t, err)
	t.Cleanup(root.Close)
	waitFor(t, "the ACLs work", func() bool { return root.ACL.Bootstrap(t.Context()) == nil })
	must(t, root.ACL.Grant(t.Context(), cluster.Node{Name: "r", Kind: cluster.Runner}, s.runner))
	s.raw, err = api.NewClient(&api.Config{Address: s.Address, Scheme: "https", Token: s.Token,
		HttpClient: &http.Client{Transport: &http.Transport{TLSClientConfig: node}}})
	must(t, err)

	text, err := dir.IssuePostgres(conf.Name, address, netip.Addr{})
	must(t, err)
	s.postgres, err = tls.X509KeyPair(text, text)
	must(t, err)
	return s
}

// newLease returns a new session of the node "active", which depends on the check of a service.
func (s *tlsServer) newLease(t *testing.T) string {
	t.Helper()
	_, err := s.raw.Catalog().Register(&api.CatalogRegistration{Node: "active", Address: "127.10.1.92",
		Service: &api.AgentService{ID: "checks", Service: "understudy-active"},
		Check:   &api.AgentCheck{CheckID: "answer", ServiceID: "checks", Status: api.HealthPassing}}, nil)
	must(t, err)
	session, _, err := s.raw.Session().Create(&api.SessionEntry{Node: "active", NodeChecks: []string{"answer"}}, nil)
	must(t, err)
	return session
}

// dial connects to the servers' port, and sends the byte that selects a protocol with TLS.
func (s *tlsServer) dial(t *testing.T, protocol byte, own ...tls.Certificate) *tls.Conn {
	t.Helper()
	conn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(s.Config.Address, "8300"))
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	must(t, conn.SetDeadline(time.Now().Add(deadline)))
	_, err = conn.Write([]byte{protocol})
	must(t, err)
	return tls.Client(conn, &tls.Config{InsecureSkipVerify: true, Certificates: own})
}

// transact sends a transaction with PostgreSQL's certificate, and returns the raw answer.
func (s *tlsServer) transact(t *testing.T, token string, ops ...object) string {
	t.Helper()
	conn := s.dial(t, consulTLS, s.postgres)
	request := pack([]byte{consulRPC}, object{"ServiceMethod": "Txn.Apply"})
	request = pack(request, object{"Datacenter": registry.Datacenter, "Token": token, "Ops": ops})
	_, err := conn.Write(request)
	must(t, err)
	answer := make([]byte, 4096)
	n, err := conn.Read(answer)
	must(t, err)
	return string(answer[:n])
}

type object map[string]any

// pack appends a value in MessagePack. Objects may have up to 15 entries.
func pack(out []byte, value any) []byte {
	switch v := value.(type) {
	case string:
		out = append(binary.BigEndian.AppendUint16(append(out, 0xda), uint16(len(v))), v...)
	case float64:
		out = binary.BigEndian.AppendUint64(append(out, 0xcb), math.Float64bits(v))
	case bool:
		out = append(out, map[bool]byte{false: 0xc2, true: 0xc3}[v])
	case []object:
		out = binary.BigEndian.AppendUint16(append(out, 0xdc), uint16(len(v)))
		for _, entry := range v {
			out = pack(out, entry)
		}
	case object:
		out = append(out, 0x80|byte(len(v)))
		for key, entry := range v {
			out = pack(pack(out, key), entry)
		}
	}
	return out
}
