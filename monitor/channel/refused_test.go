package channel

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/emersion/go-smtp"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/node/config"
)

// A message that is refused at every attempt would hold back all later ones.
func TestAMessageThatIsTooLargeArrivesInBrief(t *testing.T) {
	const limit = 2000
	got := make(chan string, 1)
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); len(body) > limit {
			w.WriteHeader(http.StatusRequestEntityTooLarge)
		} else {
			got <- string(body)
		}
	}))
	defer web.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return &mailbox{got: got, signedIn: true}, nil }))
	server.MaxMessageBytes = limit
	go server.Serve(l)
	defer server.Close()

	alarm := health.Alarm{Kind: health.Disk, Node: "beta", Severity: health.Critical, Text: strings.Repeat("long ", limit)}
	m := alert.Message{ID: "1", Cluster: "c1", Severity: alarm.Severity, Summary: "a disk is full", Alarms: []health.Alarm{alarm},
		Events: []alert.Notice{{Name: alert.RaiseAlarm, Text: alarm.Text, Alarm: &alarm}}}
	test := m
	test.Events = []alert.Notice{{Name: alert.Test, Text: alarm.Text}}
	for _, c := range All(config.Alerts{
		Webhooks: []config.Webhook{{URL: web.URL}},
		Mail:     &config.Mail{Server: l.Addr().String(), TLS: config.MailPlain, From: "ha@example.org", To: []string{"ops@example.org"}},
	}, slog.New(slog.DiscardHandler)) {
		if err := c.Send(t.Context(), m); err != nil {
			t.Errorf("%s: %v", c.Name, err)
		} else if text := <-got; !strings.Contains(text, "CRITICAL") || !strings.Contains(text, "RaiseAlarm disk beta") {
			t.Errorf("%s does not say what has happened:\n%s", c.Name, text)
		}
		if c.Send(t.Context(), test) == nil {
			t.Errorf("%s: a test hides the refusal", c.Name)
			<-got
		}
	}
}

func TestARecipientWithALimitGetsABriefReminder(t *testing.T) {
	got := make(chan string, 2)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return &mailbox{got: got, signedIn: true}, nil }))
	go server.Serve(l)
	defer server.Close()

	alarm := health.Alarm{Kind: health.Disk, Node: "beta", Severity: health.Critical, Text: strings.Repeat("long ", 1000)}
	reminder := alert.Message{ID: "1", Cluster: "c1", Severity: alarm.Severity, Summary: "still: a disk is full", Alarms: []health.Alarm{alarm}}
	conf := &config.Mail{Server: l.Addr().String(), TLS: config.MailPlain, From: "ha@example.org", To: []string{"pager@example.org", "ops@example.org"}}
	if err := All(config.Alerts{Mail: conf}, nil)[0].Send(t.Context(), reminder); err != nil || len(got) != 2 {
		t.Fatalf("%d mails arrived, want 2: %v", len(got), err)
	}
	if text := <-got; !strings.Contains(text, "CRITICAL: disk beta") {
		t.Errorf("the brief mail names no alarm:\n%s", text)
	}
	if text := <-got; !strings.Contains(text, "long long") {
		t.Errorf("the other recipient lacks the full text:\n%s", text)
	}
}

// An alarm can quote any file name or output, and a firewall in front of the webhook judges that.
func TestAMessageThatAFirewallBlocksArrivesInBrief(t *testing.T) {
	for _, status := range []int{http.StatusForbidden, http.StatusNotAcceptable} {
		web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "${jndi:") {
				w.WriteHeader(status)
			}
		}))
		defer web.Close()
		m := alert.Message{ID: "1", Events: []alert.Notice{{Name: alert.Failover}},
			Alarms: []health.Alarm{{Kind: health.Files, Node: "beta", Text: "cannot read ${jndi:ldap://x}"}}}
		c := All(config.Alerts{Webhooks: []config.Webhook{{URL: web.URL}}}, slog.New(slog.DiscardHandler))[0]
		if err := c.Send(t.Context(), m); err != nil {
			t.Error(err)
		}
	}
}
