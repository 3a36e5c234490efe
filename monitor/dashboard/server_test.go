package dashboard

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/monitor/password"
	"github.com/understudy-ha/understudy/monitor/remote"
)

// fixture is a Board whose commands only record that they ran. test/e2e runs the real ones.
type fixture struct {
	*Board
	users map[string]cluster.User
	ran   []string
}

func newFixture(s State) *fixture {
	hash := password.Hash("right")
	f := &fixture{users: map[string]cluster.User{"anna": {Operator: true, Hash: hash}, "vic": {Hash: hash}}}
	f.Board = New(Options{
		Users: func(context.Context) map[string]cluster.User { return f.users }, Log: slog.New(slog.DiscardHandler),
		Run: func(_ context.Context, person string, args []string, _ func(remote.Output)) {
			f.ran = append(f.ran, person+": "+strings.Join(args, " "))
		},
	})
	s.At, s.Self, s.View.Info = time.Now(), "a", &cluster.Info{}
	s.Nodes = []health.Node{{Node: cluster.Node{Name: "a", Kind: cluster.Manager}}}
	f.Show(s)
	return f
}

// call makes a request. headers are pairs of name and value.
func (f *fixture) call(from, request, body string, headers ...string) *httptest.ResponseRecorder {
	method, path, _ := strings.Cut(request, " ")
	r := httptest.NewRequest(method, "https://10.0.0.1:8010"+path, strings.NewReader(body))
	r.RemoteAddr = from + ":1234"
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	f.Handler().ServeHTTP(w, r)
	return w
}

func (f *fixture) session(t *testing.T, user string) string {
	t.Helper()
	cookie := f.call("10.0.0.9", "POST /sign-in", "password=right&user="+user).Header().Get("Set-Cookie")
	if !strings.Contains(cookie, "HttpOnly; Secure; SameSite=Strict") {
		t.Fatalf("the cookie is %q", cookie)
	}
	value, _, _ := strings.Cut(cookie, ";")
	return value
}

func TestWhoMayChangeTheCluster(t *testing.T) {
	f := newFixture(State{})
	anna, vic := f.session(t, "anna"), f.session(t, "vic")
	const pause = `{"args": ["cluster", "pause"]}`
	for name, c := range map[string]struct {
		request, body string
		headers       []string
		want          int
	}{
		"a stranger":         {"POST /api/command", pause, nil, 401},
		"a guessed session":  {"POST /api/command", pause, []string{"Cookie", cookieName + "="}, 401},
		"a viewer":           {"POST /api/command", pause, []string{"Cookie", vic}, 403},
		"a GET":              {"GET /api/command", pause, []string{"Cookie", anna}, 405},
		"another site":       {"POST /api/command", pause, []string{"Cookie", anna, "Sec-Fetch-Site", "cross-site"}, 403},
		"the application":    {"POST /api/command", pause, []string{"Cookie", anna, "Origin", "https://10.0.0.1"}, 403},
		"a forced promotion": {"POST /api/command", `{"args": ["cluster", "set-active", "a", "--allow-data-loss"]}`, []string{"Cookie", anna}, 403},
		"an operator":        {"POST /api/command", pause, []string{"Cookie", anna, "Sec-Fetch-Site", "same-origin", "X-Forwarded-For", "1.2.3.4"}, 200},
	} {
		if got := f.call("10.0.0.9", c.request, c.body, c.headers...).Code; got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
	if got := f.call("10.0.0.1", "POST /api/command", pause, "Cookie", anna).Code; got != 401 {
		t.Errorf("a cookie that the application has seen: %d", got)
	}
	if len(f.ran) != 1 || f.ran[0] != "anna from 10.0.0.9: cluster pause" {
		t.Errorf("these commands ran: %q", f.ran)
	}
}

func TestSessionsEnd(t *testing.T) {
	for name, end := range map[string]func(f *fixture, session string){
		"signed out":   func(f *fixture, session string) { f.call("10.0.0.9", "POST /sign-out", "", "Cookie", session) },
		"removed":      func(f *fixture, _ string) { delete(f.users, "anna") },
		"new password": func(f *fixture, _ string) { f.users["anna"] = cluster.User{Operator: true, Hash: "other"} },
	} {
		f := newFixture(State{})
		session := f.session(t, "anna")
		before := f.call("10.0.0.9", "GET /", "", "Cookie", session).Code
		end(f, session)
		if after := f.call("10.0.0.9", "GET /", "", "Cookie", session).Code; before != http.StatusOK || after != http.StatusSeeOther {
			t.Errorf("%s: %d before and %d after", name, before, after)
		}
	}
}

func TestRemovedUserCannotFinishACommand(t *testing.T) {
	f := newFixture(State{})
	body, client := io.Pipe()
	r := httptest.NewRequest("POST", "/api/command", body)
	r.SetBasicAuth("anna", "right")
	go func() {
		_, _ = io.WriteString(client, `{"args": `) // returns once the server has read it
		delete(f.users, "anna")
		_, _ = io.WriteString(client, `["cluster", "pause"]}`)
		_ = client.Close()
	}()
	w := httptest.NewRecorder()
	if f.Handler().ServeHTTP(w, r); w.Code != http.StatusUnauthorized || len(f.ran) > 0 {
		t.Errorf("got %d, and these commands ran: %q", w.Code, f.ran)
	}
}

func TestOneUserCannotEndTheSessionsOfAnother(t *testing.T) {
	f := newFixture(State{})
	session := f.session(t, "anna")
	for range maxSessions {
		f.gate.signIn(httptest.NewRecorder(), httptest.NewRequest("POST", "/sign-in", nil), person{Name: "vic"})
	}
	if code := f.call("10.0.0.9", "GET /", "", "Cookie", session).Code; code != http.StatusOK {
		t.Errorf("got %d, want anna to stay signed in", code)
	}
}

func TestGuessingIsLimited(t *testing.T) {
	f := newFixture(State{})
	f.gate.failureEvery = time.Hour
	try := func(from, secret string) int { return f.call(from, "POST /sign-in", "user=anna&password="+secret).Code }
	for range maxFailures {
		if got := try("[2001:db8::1]", "wrong"); got != http.StatusUnauthorized {
			t.Fatalf("a wrong password: %d", got)
		}
	}
	if got := try("[2001:db8::2]", "right"); got != http.StatusTooManyRequests {
		t.Errorf("one more guess from that network: %d", got)
	}
	if got := try("10.0.0.9", "right"); got != http.StatusSeeOther {
		t.Errorf("the real user, from elsewhere: %d", got)
	}
	if got := f.call("10.0.0.9", "POST /sign-in", "user=nobody&password=").Code; got != http.StatusUnauthorized {
		t.Errorf("an unknown user without a password: %d", got)
	}
}

func TestGuessingCannotFloodTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		g := newGate(func(context.Context) map[string]cluster.User { return nil }, slog.New(slog.NewTextHandler(&log, nil)))
		for i := range 11 {
			_, _ = g.verify(&http.Request{RemoteAddr: fmt.Sprintf("10.0.0.%d:1234", i)}, "anna", "wrong")
		}
		if lines := strings.Count(log.String(), "\n"); lines != 10 {
			t.Errorf("%d lines were logged, want 10", lines)
		}
	})
}

func TestBusyAddressDoesNotDelayOthers(t *testing.T) {
	const requests = 256
	g := newFixture(State{}).gate
	var arrived, done sync.WaitGroup
	users := g.users
	type arrival struct{}
	g.users = func(ctx context.Context) map[string]cluster.User {
		defer ctx.Value(arrival{}).(func())()
		return users(ctx)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer done.Wait()
	defer cancel()
	verify := func(from, name string) error {
		ctx := context.WithValue(ctx, arrival{}, sync.OnceFunc(arrived.Done))
		_, err := g.verify((&http.Request{RemoteAddr: from + ":1234"}).WithContext(ctx), name, "right")
		return err
	}
	var served atomic.Int32
	arrived.Add(requests)
	for range requests {
		done.Go(func() { _ = verify("10.0.0.8", "vic"); served.Add(1) })
	}
	arrived.Wait()
	arrived.Add(1)
	before := served.Load()
	if err := verify("10.0.0.9", "anna"); err != nil {
		t.Fatal(err)
	}
	if ahead := served.Load() - before; ahead > requests/4 {
		t.Errorf("the operator waited for %d requests of one address", ahead)
	}
}

// A profile gives up after 3 s, and one IPv6 prefix has thousands of networks.
func TestManyAddressesDoNotDelayAKnownUser(t *testing.T) {
	const networks = 64
	g := newFixture(State{}).gate
	verify := func(ctx context.Context, from, secret string) error {
		_, err := g.verify((&http.Request{RemoteAddr: from + ":1234"}).WithContext(ctx), "anna", secret)
		return err
	}
	if err := verify(t.Context(), "10.0.0.9", "right"); err != nil {
		t.Fatal(err)
	}
	var done sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	defer done.Wait()
	defer cancel()
	for i := range networks {
		done.Go(func() { _ = verify(ctx, fmt.Sprintf("[2001:db8:0:%x::1]", i), "guess") })
	}
	for g.turns.Len() <= networks { // until all have arrived
		time.Sleep(time.Millisecond)
	}
	before := g.failures.Len()
	if err := verify(ctx, "10.0.0.9", "right"); err != nil {
		t.Fatal(err)
	}
	if ahead := g.failures.Len() - before; ahead > networks/4 {
		t.Errorf("the operator waited for the guesses of %d networks", ahead)
	}
}

// A request can wait long for its turn to hash.
func TestUserIsReadAgainAfterHashing(t *testing.T) {
	hash := password.Hash("right")
	for name, later := range map[string]cluster.User{"removed": {}, "new password": {Hash: "x"}, "viewer": {Hash: hash}} {
		user := cluster.User{Operator: true, Hash: hash}
		g := newGate(func(context.Context) map[string]cluster.User {
			defer func() { user = later }()
			return map[string]cluster.User{"anna": user}
		}, slog.New(slog.DiscardHandler))
		p, err := g.verify(&http.Request{RemoteAddr: "10.0.0.9:1234"}, "anna", "right")
		if p.Operator || (err == nil) != (later.Hash == hash) {
			t.Errorf("%s: operator: %t, error: %v", name, p.Operator, err)
		}
	}
}

// The page stays small with a full history, and shows what nodes report as text.
func TestFullPage(t *testing.T) {
	s := State{Alarms: []health.Alarm{{Text: "<script>alert(1)</script>"}}}
	for i := range 500 {
		s.Changes = append(s.Changes, history.Change{Epoch: cluster.Epoch(i + 1), From: "alpha", Winner: "beta",
			Steps: []history.Step{{Name: history.Detected, At: time.Now().Add(time.Duration(i-500) * 4 * time.Hour)}}})
	}
	f := newFixture(s)
	page := f.call("10.0.0.9", "GET /", "", "Cookie", f.session(t, "anna")).Body.String()
	if len(page) > 150_000 || strings.Contains(page, "<script>alert") || !strings.Contains(page, "500 failovers") || !strings.HasSuffix(page, "</html>") {
		t.Errorf("the page has %d bytes:\n%.3000s", len(page), page)
	}
}

// "cluster nodes wait" lasts for as long as a member is offline.
func TestOneUserCannotBlockTheCommandsOfAnother(t *testing.T) {
	f := newFixture(State{})
	f.users["nagios"] = f.users["vic"]
	vic, nagios := f.session(t, "vic"), f.session(t, "nagios")
	settled, release := make(chan struct{}), make(chan struct{})
	f.Run = func(_ context.Context, _ string, args []string, _ func(remote.Output)) {
		if args[1] == "nodes" {
			settled <- struct{}{}
			<-release
		}
	}
	run := func(cookie, args string) int {
		return f.call("10.0.0.9", "POST /api/command", `{"args": ["cluster", `+args+`]}`, "Cookie", cookie).Code
	}
	var waits sync.WaitGroup
	for range 20 {
		waits.Go(func() {
			if run(vic, `"nodes", "wait"`) != http.StatusOK {
				settled <- struct{}{}
			}
		})
		<-settled
	}
	if own, other := run(vic, `"check"`), run(nagios, `"check"`); own != http.StatusServiceUnavailable || other != http.StatusOK {
		t.Errorf("the busy user gets the status %d, and another one %d", own, other)
	}
	close(release)
	waits.Wait()
	if code := run(vic, `"check"`); code != http.StatusOK {
		t.Errorf("after the waits, the user gets the status %d", code)
	}
}
