package e2e

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"mime"
	"mime/quotedprintable"
	"net"
	"net/http"
	"net/http/httptest"
	"net/mail"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/emersion/go-smtp"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

var kills = flag.Int("kills", 9, "how often TestMonitor kills handler-runner while hooks are due")

// inbox collects what the channels of a cluster deliver.
type inbox struct {
	hookLog string
	hasLeft atomic.Bool // the first recipient of the mails is refused

	mu        sync.Mutex
	mails     []letter
	webhooks  []string
	firstHook int // the calls before it are forgotten
}

type letter struct {
	at   time.Time
	text string // the subject and the body
}

type hookCall struct {
	alert.Notice
	args string
}

// addChannels gives all nodes a hook, a mail server and a webhook.
func (g *testCluster) addChannels(t *testing.T) *inbox {
	hook := filepath.Join(t.TempDir(), "hook")
	in := &inbox{hookLog: hook + ".log"}
	// One write for each call, so that a kill cannot leave half a line.
	script := "#!/bin/sh\nread -r record || exit\nprintf '%s\\t%s\\n' \"$*\" \"$record\" >>" + in.hookLog + "\necho called with \"$@\"\nsleep 0.1\n"
	if err := errors.Join(os.WriteFile(hook, []byte(script), 0o755), os.WriteFile(in.hookLog, nil, 0o644)); err != nil {
		t.Fatal(err)
	}
	const signingKey = "whsec_dW5kZXJzdHVkeSB0ZXN0IHNlY3JldA=="
	more := fmt.Sprintf("alerts:\n  repeat: 8s\n  hooks: [%s]\n  mail: {server: %q, tls: none, from: ha@example.org, to: [left@example.org, ops@example.org]}\n"+
		"  webhooks: [{url: %q, secret_file: /etc/understudy/webhook.secret}]\n", hook, in.serveMail(t), in.serveWebhook(t, signingKey))
	for _, n := range g.nodes {
		file := config.Paths(n.Root).Config
		text := valueOf(os.ReadFile(file))(t)
		if err := errors.Join(os.WriteFile(file, append(text, more...), 0o644),
			os.WriteFile(filepath.Join(filepath.Dir(file), "webhook.secret"), []byte(signingKey), 0o600)); err != nil {
			t.Fatal(err)
		}
		g.mustDev(t, "kill", n.Name, "monitor")
	}
	return in
}

func (in *inbox) serveMail(t *testing.T) (address string) {
	l := valueOf(net.Listen("tcp", "127.0.0.1:0"))(t)
	server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return mailSession{in}, nil }))
	server.ErrorLog = quietLog{}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	return l.Addr().String()
}

type quietLog struct{}

func (quietLog) Printf(string, ...any) {}
func (quietLog) Println(...any)        {}

type mailSession struct{ *inbox }

func (mailSession) Reset()                               {}
func (mailSession) Logout() error                        { return nil }
func (mailSession) Mail(string, *smtp.MailOptions) error { return nil }

func (s mailSession) Rcpt(to string, _ *smtp.RcptOptions) error {
	if to == "left@example.org" && s.hasLeft.Load() {
		return &smtp.SMTPError{Code: 550, Message: "no such mailbox"}
	}
	return nil
}

func (s mailSession) Data(r io.Reader) error {
	m, err := mail.ReadMessage(r)
	if err != nil {
		return err
	}
	subject, badSubject := new(mime.WordDecoder).DecodeHeader(m.Header.Get("Subject"))
	body, err := io.ReadAll(quotedprintable.NewReader(m.Body))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mails = append(s.mails, letter{time.Now(), subject + "\n" + string(body)})
	return errors.Join(badSubject, err)
}

// serveWebhook fails the first request of each message, so that it needs a retry.
func (in *inbox) serveWebhook(t *testing.T, key string) (url string) {
	verifier, tried := valueOf(standardwebhooks.NewWebhook(key))(t), map[string]bool{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return // the sender was killed
		}
		if err := verifier.Verify(body, r.Header); err != nil {
			t.Errorf("a webhook has a bad signature: %v", err)
		}
		in.mu.Lock()
		defer in.mu.Unlock()
		if id := r.Header.Get("webhook-id"); !tried[id] && !strings.Contains(string(body), "this is a test") {
			tried[id] = true
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		in.webhooks = append(in.webhooks, string(body))
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// settle waits until the alarms of earlier faults are cleared, because they would not be raised
// again. It then forgets what has been delivered.
func (w watched) settle(t *testing.T) {
	reg := valueOf(w.host(t, "node1").Registry())(t)
	defer reg.Close()
	eventually(t, "no node is thought to be away", func() error {
		shared, err := reg.Monitor.UpdateLedger(limited(t), func(*alert.Ledger) {})
		raised := shared.Alarms()
		for _, n := range w.nodes {
			own, _ := statefile.Read[alert.Ledger](config.Paths(n.Root).Alerts()) // may not exist
			raised = append(raised, own.Alarms()...)
		}
		if slices.ContainsFunc(raised, func(a health.Alarm) bool { return a.Kind == health.Offline || a.Kind == health.CutOff }) {
			return fmt.Errorf("%v", raised)
		}
		return err
	})
	calls := len(w.hookCalls())
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mails, w.webhooks, w.firstHook = nil, nil, w.firstHook+calls
}

func (in *inbox) hookCalls() (calls []hookCall) {
	text, _ := os.ReadFile(in.hookLog)
	for line := range strings.Lines(string(text)) {
		var call hookCall
		args, record, _ := strings.Cut(line, "\t")
		if call.args = args; json.Unmarshal([]byte(record), &call.Notice) == nil {
			calls = append(calls, call)
		}
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	return calls[in.firstHook:]
}

func (in *inbox) findHook(is func(hookCall) bool) error {
	calls := in.hookCalls()
	if slices.ContainsFunc(calls, is) {
		return nil
	}
	var seen []string
	for _, call := range calls {
		seen = append(seen, fmt.Sprintf("%s (epoch %d: %s)", call.args, call.Epoch, call.Text))
	}
	return fmt.Errorf("the hook got only %q", seen)
}

func (in *inbox) waitHook(t *testing.T, args string) {
	t.Helper()
	eventually(t, "the hook gets "+args, func() error {
		return in.findHook(func(h hookCall) bool { return strings.HasPrefix(h.args, args) })
	})
}

// waitMail waits for one mail that has all the words.
func (in *inbox) waitMail(t *testing.T, words ...string) (found letter) {
	t.Helper()
	eventually(t, fmt.Sprintf("a mail says %q", words), func() error {
		in.mu.Lock()
		defer in.mu.Unlock()
		i := slices.IndexFunc(in.mails, func(l letter) bool { return containsAll(l.text, words...) })
		if i < 0 {
			return fmt.Errorf("the mails are %v", in.mails)
		}
		found = in.mails[i]
		return nil
	})
	return found
}

func (in *inbox) waitWebhook(t *testing.T, text string) {
	t.Helper()
	eventually(t, "a webhook says "+text, func() error {
		in.mu.Lock()
		defer in.mu.Unlock()
		if !slices.ContainsFunc(in.webhooks, func(body string) bool { return strings.Contains(body, text) }) {
			return fmt.Errorf("the webhooks are %v", in.webhooks)
		}
		return nil
	})
}

// killDaemons hands over again and again. After each hand-over it kills handler-runner and the
// monitor on all nodes, at random moments while the hook is due. Each hand-over must reach the
// hook, in order.
func (w watched) killDaemons(t *testing.T) {
	var epochs []cluster.Epoch
	for killed := 0; killed < *kills; killed += len(w.nodes) {
		next := w.waitHealthy(t, "node1", 3).Standbys()[0]
		eventually(t, next+" takes over", func() error { // a handler-runner that has just started may refuse
			if r := w.cluster(t, "node1", "set-active", next); r.code != 0 {
				return fmt.Errorf("%v", r)
			}
			return nil
		})
		epochs = append(epochs, w.statusOf(t, next).Epoch)
		var all sync.WaitGroup
		for _, n := range w.nodes {
			for _, daemon := range []string{"handler-runner", "monitor"} {
				all.Go(func() {
					time.Sleep(rand.N(alert.Gather + time.Second))
					if r := w.dev(t, "kill", n.Name, daemon); r.code != 0 {
						t.Error(r)
					}
				})
			}
		}
		all.Wait()
		time.Sleep(1200 * time.Millisecond) // until all run again, so that the next kills hit something
	}
	isChange := func(h hookCall) bool { return h.Name == alert.Failover || h.Name == alert.ManualSwitch }
	for _, epoch := range epochs {
		eventually(t, fmt.Sprintf("the hook gets epoch %d", epoch), func() error {
			return w.findHook(func(h hookCall) bool { return isChange(h) && h.Epoch == epoch })
		})
	}
	var first []cluster.Epoch
	ids, repeated := map[cluster.Epoch]string{}, 0
	for _, h := range slices.DeleteFunc(w.hookCalls(), func(h hookCall) bool { return !isChange(h) }) {
		if id, known := ids[h.Epoch]; !known {
			first, ids[h.Epoch] = append(first, h.Epoch), h.ID
		} else if repeated++; id != h.ID {
			t.Errorf("epoch %d came with the IDs %s and %s", h.Epoch, id, h.ID)
		}
	}
	if !slices.IsSorted(first) {
		t.Errorf("the hook got the epochs in the order %v", first)
	}
	t.Logf("%d hand-overs, %d kills of each daemon: no hook lost, %d repeated", len(epochs), len(epochs)*len(w.nodes), repeated)
}
