package e2e

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
)

// The first byte of a connection to a Consul server selects the protocol. See agent/pool/conn.go in
// Consul.
const consulRPC, consulRaft, consulTLS = 0, 1, 3

// dialConsul connects to a Consul server with TLS.
func (v *portClients) dialConsul(conf *tls.Config, talk func(net.Conn) error) error {
	return v.dial(nil, func(conn net.Conn) error {
		if _, err := conn.Write([]byte{consulTLS}); err != nil {
			return err
		}
		return talk(tls.Client(conn, conf))
	})
}

// openRaftStream opens a Raft stream. A server that accepts it stays silent.
func openRaftStream(conn net.Conn) error {
	if _, err := conn.Write([]byte{consulRaft}); err != nil {
		return err
	}
	if err := conn.SetReadDeadline(time.Now().Add(time.Second)); err != nil {
		return err
	}
	_, err := conn.Read(make([]byte, 1))
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return nil
	}
	return err
}

func (v *portClients) checkConsulServers(t *testing.T) {
	// A request of Consul's net/rpc in MessagePack: a header and an empty body.
	const ping = "Status.Ping"
	header := "\x82\xadServiceMethod\xab" + ping + "\xa3Seq\x01" + "\x80"
	rpc := func(conn net.Conn) error {
		if _, err := conn.Write(append([]byte{consulRPC}, header...)); err != nil {
			return err
		}
		answer := make([]byte, 512)
		n, err := conn.Read(answer)
		if err == nil && !bytes.Contains(answer[:n], []byte(ping)) {
			err = fmt.Errorf("unexpected answer %q", answer[:n])
		}
		return err
	}
	encrypted := v.dialConsul
	expectAccepted(t, "a member", encrypted(v.member, rpc))
	expectAccepted(t, "a manager, to Raft", encrypted(v.member, openRaftStream))
	expectRejected(t, "a runner, to Raft", encrypted(v.runner, openRaftStream))
	expectRejected(t, "PostgreSQL's certificate, to Raft", encrypted(v.database, openRaftStream))
	for what, talk := range map[string]func(net.Conn) error{"": rpc, ", to Raft": openRaftStream} {
		expectRejected(t, "no certificate"+what, encrypted(v.anonymous, talk), certNeeded)
		expectRejected(t, "a foreign certificate"+what, encrypted(v.foreign, talk), certUnknown, certBad)
		expectRejected(t, "no TLS"+what, v.dial(nil, talk))
	}
}

func (v *portClients) checkConsulAPI(t *testing.T) {
	path := "/v1/kv/understudy?keys&token=" + v.token(t)
	expectAccepted(t, "a member with the operator's token", v.call(v.member, "GET", path, ""))
	expectRejected(t, "a member without a token", v.call(v.member, "PUT", "/v1/kv/understudy/mine", "x"), "403")
	expectRejected(t, "no certificate", v.call(v.anonymous, "GET", path, ""), certNeeded)
	expectRejected(t, "a foreign certificate", v.call(v.foreign, "GET", path, ""), certUnknown, certBad)
	expectRejected(t, "no TLS", v.call(nil, "GET", path, ""), "HTTP request to an HTTPS server")
}

// token returns the Consul token of the commands on node1.
func (v *portClients) token(t *testing.T) string {
	t.Helper()
	secret, err := os.ReadFile(config.Paths(v.target.Root).OperatorToken())
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(secret))
}

func (v *portClients) checkDNS(t *testing.T) {
	for _, network := range []string{"udp", "tcp"} {
		ask := func(name string) error {
			m := dnsmessage.Message{Header: dnsmessage.Header{ID: 7, RecursionDesired: true},
				Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName(name), Type: dnsmessage.TypeA, Class: dnsmessage.ClassINET}}}
			question, err := m.Pack()
			if err != nil {
				return err
			}
			answer, err := exchange(network, net.JoinHostPort(v.target.Address, v.port), question)
			if err != nil {
				return err
			}
			if err := m.Unpack(answer); err != nil {
				return err
			}
			if m.RCode != dnsmessage.RCodeSuccess || len(m.Answers) != 1 || m.RecursionAvailable {
				return fmt.Errorf("%s: %v", m.RCode, m.Answers)
			}
			return nil
		}
		expectAccepted(t, "a program of this host, over "+network, ask(registry.DNSName(cluster.RoleActive)+"."))
		expectRejected(t, "a query for another domain, over "+network, ask("example.com."), "Refused")
	}
}

// exchange sends one DNS message and reads one.
func exchange(network, address string, question []byte) ([]byte, error) {
	conn, err := net.DialTimeout(network, address, dialTimeout)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(dialTimeout)); err != nil {
		return nil, err
	}
	answer := make([]byte, 2048)
	if network == "tcp" { // TCP messages have a length prefix
		question = append([]byte{byte(len(question) >> 8), byte(len(question))}, question...)
	}
	if _, err := conn.Write(question); err != nil {
		return nil, err
	}
	if network == "tcp" {
		if _, err := io.ReadFull(conn, answer[:2]); err != nil {
			return nil, err
		}
		answer = answer[:int(answer[0])<<8|int(answer[1])]
		_, err = io.ReadFull(conn, answer)
		return answer, err
	}
	n, err := conn.Read(answer)
	return answer[:n], err
}

// gossipKey returns the cluster's gossip key.
func (v *portClients) gossipKey(t *testing.T) string {
	t.Helper()
	key, err := certs.Dir(config.Paths(v.target.Root).SSL).GossipKey()
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func (v *portClients) checkGossip(t *testing.T) {
	wrong := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{7}, 32))
	good := v.gossipKey(t)
	expectAccepted(t, "a packet with the key", v.pingGossip(good))
	expectRejected(t, "a packet with another key", v.pingGossip(wrong), "timeout")
	expectRejected(t, "an unencrypted packet", v.pingGossip(""), "timeout")

	expectRejected(t, "an agent with another key", v.agent(t, wrong, nil), "decrypt")
	expectRejected(t, "an agent without a key", v.agent(t, "", nil), "encrypt")
	expectAccepted(t, "an agent with the key", v.agent(t, good, func(a *agent) error {
		// Without a certificate it sees the gossip, but none of Consul's data.
		var err error
		eventually(t, "the agent has found the servers", func() error {
			if _, err = a.call("GET", "/v1/kv/understudy?keys"); err != nil && strings.Contains(err.Error(), "No known Consul servers") {
				return err
			}
			return nil
		})
		expectRejected(t, "an agent with the key, by the servers", err, "rpc error")
		// Gossip would also deliver a new key to it.
		expect(t, v.g.command(t, "node1", "certs", "rotate", "--gossip"), 1, "keyholder", "firewall")
		return nil
	}))
	var members []struct{ Name string }
	if err := json.Unmarshal([]byte(v.members(t)), &members); err != nil || len(members) < 3 {
		t.Fatal(members, err)
	}
	for _, m := range members {
		if m.Name == "stranger" {
			t.Error("the agent without the right key is a member")
		}
	}
}

// members returns node1's list of gossip members.
func (v *portClients) members(t *testing.T) string {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: v.member, DisableKeepAlives: true}, Timeout: dialTimeout}
	answer, err := client.Get(v.target.ConsulURL + "/v1/agent/members?token=" + v.token(t))
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// pingGossip sends a gossip ping. See net.go and security.go in hashicorp/memberlist.
func (v *portClients) pingGossip(key string) error {
	packet := []byte("\x00\x82\xa5SeqNo\x01\xa4Node\xa5" + v.target.Name) // a five-letter name
	if key != "" {
		raw, err := base64.StdEncoding.DecodeString(key)
		if err != nil {
			return err
		}
		block, err := aes.NewCipher(raw)
		if err != nil {
			return err
		}
		gcm, err := cipher.NewGCM(block)
		if err != nil {
			return err
		}
		nonce := make([]byte, gcm.NonceSize())
		_, _ = rand.Read(nonce) // never fails
		packet = gcm.Seal(append([]byte{1}, nonce...), nonce, packet, nil)
	}
	conn, err := net.Dial("udp", net.JoinHostPort(v.target.Address, v.port))
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Second)); err != nil {
		return err
	}
	if _, err := conn.Write(packet); err != nil {
		return err
	}
	_, err = conn.Read(make([]byte, 512))
	return err
}

// agent is a stranger's Consul agent.
type agent struct{ url string }

func (a *agent) call(method, path string) (string, error) {
	request, err := http.NewRequest(method, a.url+path, nil)
	if err != nil {
		return "", err
	}
	answer, err := (&http.Client{Timeout: 2 * dialTimeout}).Do(request)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", answer.Status, text)
	}
	return string(text), err
}

// agent starts a Consul agent, with or without a gossip key, and joins it to node1's. The agent
// then takes commands from the test, and leaves at the end.
func (v *portClients) agent(t *testing.T, key string, do func(*agent) error) error {
	t.Helper()
	dir := t.TempDir()
	name := "stranger"
	if key == v.gossipKey(t) {
		name = "keyholder"
	}
	conf := registry.AgentConfig{Name: name, Address: "127.40.35.98", Kind: cluster.Runner, DataDir: filepath.Join(dir, "data"),
		Join: []string{"127.40.35.97"}, GossipKey: key} // a dead address: the test joins later
	text, err := conf.JSON()
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(dir, "consul.json")
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	command := exec.Command(filepath.Join(bin, "consul"), "agent", "-config-file", file)
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = command.Wait() }()
	defer func() { _ = command.Process.Kill() }()
	a := &agent{"http://" + conf.APIAddress()}
	eventually(t, "the agent answers", func() error { _, err := a.call("GET", "/v1/agent/self"); return err })
	if _, err := a.call("PUT", "/v1/agent/join/"+v.target.Address); err != nil {
		return err
	}
	if do != nil {
		err = do(a)
	}
	_, left := a.call("PUT", "/v1/agent/leave")
	return errors.Join(err, left)
}
