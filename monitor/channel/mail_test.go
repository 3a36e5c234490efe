package channel

import (
	"crypto/tls"
	"encoding/pem"
	"errors"
	"io"
	"log"
	"net"
	"net/http/httptest"
	"net/textproto"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/emersion/go-sasl"
	"github.com/emersion/go-smtp"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// mailbox is an SMTP session that wants a password.
type mailbox struct {
	got      chan<- string
	signedIn bool
	to       string
}

func (*mailbox) AuthMechanisms() []string { return []string{"CRAM-MD5", "NTLM", sasl.Plain} }

// Auth fails for all but PLAIN, as on a server that has only a hash of the password.
func (m *mailbox) Auth(mechanism string) (sasl.Server, error) {
	if mechanism != sasl.Plain {
		return nil, smtp.ErrAuthFailed
	}
	return sasl.NewPlainServer(func(_, user, password string) error {
		if m.signedIn = user == "ha" && password == "s3cret"; !m.signedIn {
			return errors.New("wrong password")
		}
		return nil
	}), nil
}

func (m *mailbox) Mail(string, *smtp.MailOptions) error {
	if !m.signedIn {
		return smtp.ErrAuthRequired
	}
	return nil
}

func (m *mailbox) Data(r io.Reader) error {
	text, err := io.ReadAll(r)
	codes := map[string]int{"filtered@example.org": 550, "busy@example.org": 451, "quota@example.org": 452}
	if code := codes[m.to]; code != 0 {
		return &smtp.SMTPError{Code: code, Message: "refused"}
	}
	if m.to == "pager@example.org" && len(text) > 2000 {
		return &smtp.SMTPError{Code: 552, Message: "too large"}
	}
	if err == nil {
		m.got <- string(text)
	}
	return err
}

func (m *mailbox) Rcpt(to string, _ *smtp.RcptOptions) error {
	m.to = to
	if code := map[string]int{"full@example.org": 452, "gone@example.org": 550}[to]; code != 0 {
		return &smtp.SMTPError{Code: code, Message: "refused"}
	}
	return nil
}

func (*mailbox) Reset()        {}
func (*mailbox) Logout() error { return nil }

func TestMailWithTLSAndPassword(t *testing.T) {
	web := httptest.NewTLSServer(nil) // for its certificate
	web.Close()
	dir := t.TempDir()
	ca, password := filepath.Join(dir, "ca"), filepath.Join(dir, "password")
	if err := errors.Join(os.WriteFile(password, []byte("s3cret\n"), 0o600),
		os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw}), 0o600)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SSL_CERT_FILE", ca)
	secure := &tls.Config{Certificates: web.TLS.Certificates}
	for _, c := range []struct {
		server, client string
		works          bool
	}{
		{config.MailStartTLS, config.MailStartTLS, true},
		{config.MailImplicit, config.MailImplicit, true},
		{config.MailPlain, config.MailStartTLS, false}, // an attacker has removed STARTTLS
	} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		got := make(chan string, 1)
		server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return &mailbox{got: got}, nil }))
		server.AllowInsecureAuth, server.ErrorLog = true, log.New(io.Discard, "", 0)
		switch c.server {
		case config.MailStartTLS:
			server.TLSConfig = secure
		case config.MailImplicit:
			l = tls.NewListener(l, secure)
		}
		go server.Serve(l)
		m := mailer{Server: l.Addr().String(), TLS: c.client, From: "ha@example.org", To: []string{"ops@example.org"}, User: "ha", PasswordFile: password}
		err = m.send(t.Context(), alert.Message{ID: "1", Cluster: "c1", Severity: "warning", Summary: "beta is gone"})
		if server.Close(); (err == nil) != c.works {
			t.Errorf("%+v: %v", c, err)
		}
		if err == nil && !strings.Contains(<-got, "Subject: [understudy] WARNING: beta is gone") {
			t.Errorf("%+v: the mail lacks its subject", c)
		}
	}
}

func TestRefusedRecipientHoldsUpNobody(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	got := make(chan string, 1)
	server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return &mailbox{got: got, signedIn: true}, nil }))
	go server.Serve(l)
	defer server.Close()
	m := mailer{Server: l.Addr().String(), TLS: config.MailPlain, From: "ha@example.org", To: []string{"full@example.org", "gone@example.org", "filtered@example.org"}}
	message := alert.Message{ID: "1", Cluster: "c1", Severity: "warning", Summary: "beta is gone"}
	if m.send(t.Context(), message) == nil {
		t.Error("a mail that nobody got is not retried")
	}
	m.To = append(m.To, "quota@example.org", "ops@example.org")
	if err := m.send(t.Context(), message); err != nil || len(got) != 1 {
		t.Fatalf("%d mails arrived, want 1: %v", len(got), err)
	}
	<-got
	if m.To = append(m.To, "busy@example.org"); m.send(t.Context(), message) == nil {
		t.Error("a mail whose text the server has put off is not retried")
	}
}

// acceptAndHangUp is an SMTP session that ends as soon as it has accepted a mail.
func acceptAndHangUp(c *textproto.Conn, got chan<- string) {
	defer c.Close()
	_ = c.PrintfLine("220 ready")
	for line, err := c.ReadLine(); err == nil && line != "DATA"; line, err = c.ReadLine() {
		_ = c.PrintfLine("250 ok")
	}
	_ = c.PrintfLine("354 continue")
	if text, err := c.ReadDotBytes(); err == nil {
		got <- string(text)
		_ = c.PrintfLine("250 queued")
	}
}

// The first recipient would otherwise get the mail at each retry, and nobody any later one.
func TestAcceptedMailCountsAsSentIfTheServerHangsUp(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	got := make(chan string, 2)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			acceptAndHangUp(textproto.NewConn(c), got)
		}
	}()
	m := mailer{Server: l.Addr().String(), TLS: config.MailPlain, From: "ha@example.org", To: []string{"ops@example.org", "dba@example.org"}}
	message := alert.Message{ID: "1", Cluster: "c1", Severity: "warning", Summary: "beta is gone"}
	if err := m.send(t.Context(), message); err != nil || len(got) != 2 {
		t.Errorf("%d mails arrived, want 2: %v", len(got), err)
	}
}

func TestMailServerKeepsItsAddress(t *testing.T) {
	for _, server := range []string{"smtp.example.org:587", "[2001:db8::25]:25"} {
		client, err := mailer{Server: server}.client()
		if err != nil {
			t.Fatal(err)
		}
		if got := client.ServerAddr(); got != server {
			t.Errorf("the client dials %s, want %s", got, server)
		}
	}
}
