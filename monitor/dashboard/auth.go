package dashboard

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/time/rate"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/monitor/password"
)

const (
	cookieName  = "__Host-session"
	sessionLife = 12 * time.Hour
	maxSessions = 1000
	// maxSessionsOfUser keeps one user from ending the sessions of the others.
	maxSessionsOfUser = 20

	// An address may fail maxFailures times, and then once in each failureEvery. The limit is not
	// by user, or any stranger could lock out the operator.
	maxFailures  = 5
	failureEvery = 12 * time.Second
	maxAddresses = 10_000
)

var (
	errWrongPassword = errors.New("the user name or the password is wrong")
	errTooManyTries  = errors.New("too many wrong passwords from this address; wait a minute")
)

// person is a user who has signed in.
type person struct {
	Name string
	cluster.User
}

type session struct {
	person
	ends time.Time
	from netip.Addr // browsers send the cookie to every port of the host, so also to the application
}

// gate checks passwords and keeps the sessions. They live in memory, so each node has its own.
type gate struct {
	users    func(context.Context) map[string]cluster.User
	log      *slog.Logger
	sessions *lru.Cache[string, session]
	failures *lru.Cache[netip.Prefix, *rate.Limiter]
	hashing  sync.Mutex // one password at a time: each takes a core and 19 MiB
	// turns lets only one request of each address wait for hashing, so that none delays the others.
	turns *lru.Cache[netip.Prefix, *sync.Mutex]
	// All addresses that have never sent a right password share one more turn, because a stranger may
	// have any number of them.
	known     *lru.Cache[netip.Prefix, bool]
	strangers sync.Mutex

	failureEvery time.Duration
}

func newGate(users func(context.Context) map[string]cluster.User, log *slog.Logger) *gate {
	sessions, _ := lru.New[string, session](maxSessions) // fails only for a size of zero
	failures, _ := lru.New[netip.Prefix, *rate.Limiter](maxAddresses)
	turns, _ := lru.New[netip.Prefix, *sync.Mutex](maxAddresses)
	known, _ := lru.New[netip.Prefix, bool](maxAddresses)
	log = logs.Throttle(log, 2*maxFailures) // a stranger may have any number of addresses
	return &gate{users: users, log: log, sessions: sessions, failures: failures, turns: turns, known: known, failureEvery: failureEvery}
}

// verify checks a password.
func (g *gate) verify(r *http.Request, name, secret string) (person, error) {
	from := addressOf(r)
	network, _ := from.Prefix(min(from.BitLen(), 64)) // an IPv6 host has a whole /64
	isBlocked := func() bool {
		tries, failed := g.failures.Get(network)
		return failed && tries.Tokens() < 1
	}
	if isBlocked() {
		return person{}, errTooManyTries
	}
	user := g.users(r.Context())[name]
	turn := new(sync.Mutex)
	if known, found, _ := g.turns.PeekOrAdd(network, turn); found {
		turn = known
	}
	turn.Lock()
	defer turn.Unlock()
	if !g.known.Contains(network) {
		g.strangers.Lock()
		defer g.strangers.Unlock()
	}
	g.hashing.Lock()
	defer g.hashing.Unlock()
	if isBlocked() || r.Context().Err() != nil { // it may have waited behind its own failures
		return person{}, errTooManyTries
	}
	if password.Matches(user.Hash, secret) {
		if now := g.users(r.Context())[name]; now.Hash == user.Hash { // it may have changed during the wait
			g.known.Add(network, true)
			return person{name, now}, nil
		}
	}
	g.failures.ContainsOrAdd(network, rate.NewLimiter(rate.Every(g.failureEvery), maxFailures))
	tries, _ := g.failures.Get(network)
	tries.Allow()
	g.log.Warn("wrong password for the dashboard", "from", from)
	return person{}, errWrongPassword
}

func (g *gate) signIn(w http.ResponseWriter, r *http.Request, p person) {
	own := slices.DeleteFunc(g.sessions.Keys(), func(id string) bool { // the longest idle first
		s, _ := g.sessions.Peek(id)
		return s.Name != p.Name
	})
	for _, id := range own[:max(0, len(own)+1-maxSessionsOfUser)] {
		g.sessions.Remove(id)
	}
	id := rand.Text()
	g.sessions.Add(id, session{p, time.Now().Add(sessionLife), addressOf(r)})
	setCookie(w, id, int(sessionLife.Seconds()))
}

func (g *gate) signOut(w http.ResponseWriter, r *http.Request) {
	if c, err := r.Cookie(cookieName); err == nil {
		g.sessions.Remove(c.Value)
	}
	setCookie(w, "", -1)
}

func setCookie(w http.ResponseWriter, value string, seconds int) {
	http.SetCookie(w, &http.Cookie{Name: cookieName, Value: value, Path: "/", MaxAge: seconds,
		Secure: true, HttpOnly: true, SameSite: http.SameSiteStrictMode})
}

// signedIn returns the person of a request's session. A session ends when its user is changed.
func (g *gate) signedIn(r *http.Request) (person, bool) {
	c, err := r.Cookie(cookieName)
	if err != nil {
		return person{}, false
	}
	s, ok := g.sessions.Get(c.Value)
	return s.person, ok && s.from == addressOf(r) && time.Now().Before(s.ends) && g.users(r.Context())[s.Name] == s.User
}

// addressOf returns the address of a request's connection. Headers could be forged.
func addressOf(r *http.Request) netip.Addr {
	from, _ := netip.ParseAddrPort(r.RemoteAddr) // always valid for TCP
	return from.Addr().Unmap().WithZone("")
}
