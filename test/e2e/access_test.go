package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/services"
)

// portClients are clients with various credentials that connect to the ports of node1, the active
// node.
type portClients struct {
	g      *testCluster
	target dev.NodeInfo
	port   string
	// member presents node3's certificate. runner presents a non-member's, signed by the cluster's
	// CA. foreign presents one in node3's name, signed by another CA. nobody presents none. All
	// trust the cluster's CA.
	member, runner, foreign, anonymous *tls.Config
	// database presents the key that a superuser can read on node3.
	database *tls.Config
}

func newPortClients(t *testing.T, g *testCluster) *portClients {
	t.Helper()
	v := &portClients{g: g, target: g.node(t, "node1")}
	ca := certs.Dir(config.Paths(v.target.Root).SSL)
	other := certs.Dir(t.TempDir())
	if err := other.NewCA("another"); err != nil {
		t.Fatal(err)
	}
	conf := func(d certs.Dir) *tls.Config {
		c, err := d.ClientTLS(v.target.Address)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	member := g.node(t, "node3")
	v.member = conf(certs.Dir(config.Paths(member.Root).SSL))
	v.runner = conf(certstest.Issue(t, ca, "node9", "127.40.35.99", cluster.Runner))
	v.foreign, v.anonymous = v.member.Clone(), v.member.Clone()
	v.foreign.GetClientCertificate = conf(certstest.Issue(t, other, member.Name, member.Address, cluster.Manager)).GetClientCertificate
	v.anonymous.GetClientCertificate = nil
	v.database = presenting(g.databaseKey(t, member.Name))
	return v
}

// databaseKey reads PostgreSQL's certificate and key with SQL, as any superuser can.
func (g *testCluster) databaseKey(t *testing.T, node string) tls.Certificate {
	t.Helper()
	read := func(setting string) []byte {
		text, err := g.query(t, node, "select pg_read_file(current_setting('"+setting+"'))")
		if err != nil {
			t.Fatal(err)
		}
		return []byte(text)
	}
	pair, err := tls.X509KeyPair(read("ssl_cert_file"), read("ssl_key_file"))
	if err != nil {
		t.Fatal(err)
	}
	return pair
}

// presenting returns the configuration of a client that presents cert and trusts every server.
func presenting(cert tls.Certificate) *tls.Config {
	return &tls.Config{InsecureSkipVerify: true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }}
}

// expectAccepted fails the test unless the client was admitted.
func expectAccepted(t *testing.T, who string, err error) {
	t.Helper()
	if err != nil {
		t.Errorf("%s was rejected, want it accepted: %v", who, err)
	}
}

// expectRejected fails the test unless the client was rejected with one of these messages, or by a
// closed connection, which may arrive before the message.
func expectRejected(t *testing.T, who string, err error, words ...string) {
	t.Helper()
	if err == nil {
		t.Errorf("%s was accepted, want it rejected", who)
		return
	}
	for _, w := range append(words, "EOF", "reset by peer", "broken pipe") {
		if strings.Contains(err.Error(), w) {
			return
		}
	}
	t.Errorf("%s was rejected with %v, want one of %q", who, err, words)
}

// A TLS server's alerts for a missing and for an untrusted certificate.
const (
	certNeeded  = "certificate required"
	certUnknown = "unknown certificate authority"
	certBad     = "bad certificate"
)

const dialTimeout = 5 * time.Second

// dial connects to the port, with TLS if conf is set, and then runs talk with a deadline.
func (v *portClients) dial(conf *tls.Config, talk func(net.Conn) error) error {
	conn, err := net.DialTimeout("tcp", net.JoinHostPort(v.target.Address, v.port), dialTimeout)
	if err != nil {
		return fmt.Errorf("%w: no connection", err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(dialTimeout)); err != nil {
		return err
	}
	if conf != nil {
		conn = tls.Client(conn, conf)
	}
	return talk(conn)
}

// call sends an HTTP request, or HTTPS if conf is set. Any status but 200 is an error.
func (v *portClients) call(conf *tls.Config, method, path, body string) error {
	scheme := "http"
	if conf != nil {
		scheme = "https"
	}
	request, err := http.NewRequest(method, scheme+"://"+net.JoinHostPort(v.target.Address, v.port)+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	transport := &http.Transport{TLSClientConfig: conf}
	defer transport.CloseIdleConnections()
	answer, err := (&http.Client{Transport: transport, Timeout: dialTimeout}).Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", answer.Status, text)
	}
	return err
}

// session connects to PostgreSQL, optionally for replication, and runs a query.
func session(t *testing.T, address string, conf *tls.Config, user, replication string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), dialTimeout)
	defer cancel()
	c, err := pgconn.ParseConfig(fmt.Sprintf("postgresql://%s@%s/postgres?sslmode=disable", user, address))
	if err != nil {
		return err
	}
	c.TLSConfig = conf
	ask := "select 1"
	if replication != "" {
		c.RuntimeParams["replication"], ask = replication, "IDENTIFY_SYSTEM"
	}
	conn, err := pgconn.ConnectConfig(ctx, c)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()
	_, err = conn.Exec(ctx, ask).ReadAll()
	return err
}

func (v *portClients) checkPostgres(t *testing.T) {
	session := func(conf *tls.Config, user, replication string) error {
		if conf = conf.Clone(); conf != nil {
			conf.VerifyConnection = nil // it expects a node's certificate
		}
		return session(t, net.JoinHostPort(v.target.Address, v.port), conf, user, replication)
	}
	for _, replication := range []string{"", "true", "database"} {
		what := fmt.Sprintf(", replication %q", replication)
		expectAccepted(t, "a manager's PostgreSQL"+what, session(v.database, pgrepl.ReplicaRole, replication))
		expectRejected(t, "a node's certificate"+what, session(v.member, pgrepl.ReplicaRole, replication), "certificate authentication failed")
		expectRejected(t, "no certificate"+what, session(v.anonymous, pgrepl.ReplicaRole, replication), "requires a valid client certificate")
		expectRejected(t, "a foreign certificate"+what, session(v.foreign, pgrepl.ReplicaRole, replication), certUnknown)
		expectRejected(t, "a runner"+what, session(v.runner, pgrepl.ReplicaRole, replication), "certificate authentication failed")
		expectRejected(t, "no TLS"+what, session(nil, pgrepl.ReplicaRole, replication), "pg_hba.conf rejects")
		expectRejected(t, "the admin"+what, session(v.member, pgrepl.AdminRole, replication), "pg_hba.conf rejects")
		expectRejected(t, "the admin without TLS"+what, session(nil, pgrepl.AdminRole, replication), "pg_hba.conf rejects")
	}
}

func (v *portClients) checkStatus(t *testing.T) {
	expectAccepted(t, "anybody", v.call(nil, "GET", "/status", ""))
	for _, method := range []string{"POST", "PUT", "DELETE"} {
		expectRejected(t, method, v.call(nil, method, "/status", "{}"), "405")
	}
	expectRejected(t, "a call of the API", v.call(nil, "POST", "/api/v1/set-active", "{}"), "404")
}

func (v *portClients) checkAPI(t *testing.T) {
	calls := map[string]string{
		"GET ping": "", "GET node": "", "GET certificates": "", "GET divergence": "", "GET divergence/x/changes": "",
		"POST detach": `{"epoch":99}`, "POST offer-wal": `{"epoch":99}`, "POST confirm-active": `{"epoch":99}`, "POST minority-vote": `{}`, "POST claim": `{}`,
		"POST last-write": `{}`, "POST set-active": `{"node":"node3"}`, "POST drill": `{"open":true}`, "POST force": `{}`,
		"POST logs": `{}`, "POST restart-postgres": `{}`,
		"POST files/wait": `{}`, "POST files/read": `{}`, "POST files/restore": `{}`, "POST files/removal": `{}`, "POST files/supersede": `{}`,
		"POST certificates/renew": `{}`, "POST certificates/sign": `{}`, "POST certificates/trust": `{}`,
	}
	before := v.g.waitHealthy(t, "node1", 3)
	for line, body := range calls {
		method, path, _ := strings.Cut(line, " ")
		path = "/api/v1/" + path
		expectRejected(t, line+" without a certificate", v.call(v.anonymous, method, path, body), "403 Forbidden")
		expectRejected(t, line+" with a foreign certificate", v.call(v.foreign, method, path, body), certUnknown, certBad)
		expectRejected(t, line+" with a non-member's certificate", v.call(v.runner, method, path, body), "403 Forbidden")
		expectRejected(t, line+" with PostgreSQL's certificate", v.call(v.database, method, path, body), "403 Forbidden")
		expectRejected(t, line+" without TLS", v.call(nil, method, path, body), "HTTP request to an HTTPS server")
	}
	expectAccepted(t, "a member", v.call(v.member, "GET", "/api/v1/node", ""))
	expectAccepted(t, "a member that only checks set-active", v.call(v.member, "POST", "/api/v1/set-active", `{"node":"node3","check":true}`))
	expectRejected(t, "a newcomer without a token", v.call(v.anonymous, "POST", "/api/v1/join",
		`{"node":{"name":"node9","address":"127.40.35.99","kind":"runner","version":"`+version+`"}}`), "400", "403")
	if after := v.g.waitHealthy(t, "node1", 3); after.Epoch != before.Epoch {
		t.Errorf("the active node changed: epoch %d, then %d", before.Epoch, after.Epoch)
	}
}

// sendHello sends a hello to file-sync. A known peer then gets the list of folders.
func sendHello(conn net.Conn) error {
	if _, err := protocol.ExchangeHello(conn, protocol.Hello{DeviceName: "node3", ClientName: "test", ClientVersion: "v1", Timestamp: time.Now().UnixNano()}); err != nil {
		return err
	}
	_, err := conn.Read(make([]byte, 1))
	return err
}

// withBEP adds file-sync's protocol to conf.
func withBEP(conf *tls.Config) *tls.Config {
	c := conf.Clone()
	c.NextProtos = []string{"bep/1.0"}
	return c
}

func (v *portClients) checkSyncthing(t *testing.T) {
	expectRejected(t, "no certificate", v.dial(withBEP(v.anonymous), sendHello), certNeeded)
	expectRejected(t, "a foreign certificate", v.dial(withBEP(v.foreign), sendHello), certBad, certUnknown)
	expectRejected(t, "a non-member's certificate", v.dial(withBEP(v.runner), sendHello))
	expectRejected(t, "no TLS", v.dial(nil, sendHello), "unknown protocol")
	// A peer has one connection.
	init := services.NewExec(config.Paths(v.g.node(t, "node3").Root).InitSocket())
	if err := init.Stop(limited(t), "understudy-file-sync.service"); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a member is accepted", func() error { return v.dial(withBEP(v.member), sendHello) })
	expectRejected(t, "PostgreSQL's certificate", v.dial(withBEP(v.database), sendHello), certBad)
	if err := init.Start(limited(t), "understudy-file-sync.service"); err != nil {
		t.Fatal(err)
	}
}

// asUser runs a program as root, or as a user unrelated to the cluster.
func asUser(t *testing.T, uid uint32, argv ...string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), dialTimeout)
	defer cancel()
	command := exec.CommandContext(ctx, argv[0], argv[1:]...)
	command.Dir = "/"
	if uid != 0 {
		command.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: uid}}
	}
	out, err := command.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return err
}

const nobody = 65534

func (v *portClients) checkHelperSocket(t *testing.T) {
	socket := filepath.Join(v.target.Root, v.port)
	conn, err := net.Dial("unix", socket)
	if err == nil {
		defer conn.Close()
		_, err = conn.Write([]byte(`{"verb":"none"}` + "\n"))
	}
	answer := make([]byte, 512)
	if err == nil {
		_, err = conn.Read(answer)
	}
	if err == nil && !bytes.Contains(answer, []byte("there is no verb none")) {
		err = fmt.Errorf("unexpected answer %q", answer)
	}
	expectAccepted(t, "root", err)
	if os.Geteuid() != 0 {
		t.Log("not root: cannot connect as another user")
		return
	}
	expectRejected(t, "another user", asUser(t, nobody, "curl", "--silent", "--show-error", "--unix-socket", socket, "http://helper/"), "exit status 7")
}

func (v *portClients) checkFileSyncSocket(t *testing.T) {
	as := func(uid uint32) error {
		return asUser(t, uid, "curl", "--silent", "--show-error", "--fail", "--data", "{}",
			"--unix-socket", filepath.Join(v.target.Root, v.port), "http://file-sync/api/v1/files/conflicts")
	}
	expectAccepted(t, "root", as(0))
	if os.Geteuid() == 0 {
		expectRejected(t, "another user", as(nobody), "exit status 7")
	}
}

func (v *portClients) checkPostgresSocket(t *testing.T) {
	as := func(uid uint32) error {
		return asUser(t, uid, "psql", "-XAtwc", "select 1", "-h", filepath.Dir(filepath.Join(v.target.Root, v.port)), "-U", pgrepl.AdminRole, "-d", "postgres")
	}
	expectAccepted(t, "root", as(0))
	if os.Geteuid() != 0 {
		t.Log("not root: cannot connect as another user")
		return
	}
	expectRejected(t, "another user", as(nobody), "Peer authentication failed")
}
