package api

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// refusal returns why the caller on a connection is not a current member, or nil. The certificate
// must match the member's record, because a certificate outlives the membership, and a removed
// manager can sign any certificate. A node that has no view yet refuses everybody. So does a
// removed node, which may not read the members. reconnect reports whether the caller may have a
// better certificate by now.
func (b Backend) refusal(c *tls.ConnectionState) (refused *Error, reconnect bool) {
	if b.HasUntrustedCA != nil && b.HasUntrustedCA(c) {
		return Errorf(http.StatusMisdirectedRequest, CodeForbidden,
			"the cluster's CA was replaced after this connection was opened; connect again"), true
	}
	caller := b.Caller(c)
	name := caller.Name
	if name == "" {
		return Errorf(http.StatusForbidden, CodeForbidden, "a certificate of a member is needed"), false
	}
	if b.HasLeft != nil && b.HasLeft() {
		return Errorf(http.StatusForbidden, CodeHasLeft, "this node was removed, and has left the cluster"), false
	}
	view := b.View()
	if _, removed := view.Removed[name]; removed {
		return Errorf(http.StatusForbidden, CodeRemoved, "%s was removed from the cluster", name), false
	}
	member, present := view.Nodes[name]
	if !present {
		return Errorf(http.StatusForbidden, CodeForbidden, "%s is not a member of the cluster, as far as this node knows", name), false
	}
	if caller.Key != member.Key || caller.Kind != member.Kind {
		code := CodeForbidden
		if caller.Key != member.Key { // a join under the same name has deleted the caller's tombstone
			code = CodeRemoved
		}
		return Errorf(http.StatusForbidden, code, "this certificate does not have the key and the kind of the member %s", name), true
	}
	return nil, false
}

// memberBody is a request's body that yields data only while the caller is a member. A caller can
// withhold the body for any time, also until after its removal. Read then fails with an *Error.
type memberBody struct {
	io.ReadCloser
	backend *Backend
	conn    *tls.ConnectionState
	err     error // final: a body that was read to its end is not refused afterwards
}

func (m *memberBody) Read(p []byte) (n int, err error) {
	if m.err != nil {
		return 0, m.err
	}
	n, m.err = m.ReadCloser.Read(p)
	if refused, _ := m.backend.refusal(m.conn); refused != nil {
		n, m.err = 0, refused
	}
	return n, m.err
}

// whileMember returns a context that ends within a second after the caller on a connection would be
// refused. The cause is then an *Error.
func (b Backend) whileMember(ctx context.Context, c *tls.ConnectionState) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		for wait.Sleep(ctx, time.Second) == nil {
			if refused, _ := b.refusal(c); refused != nil {
				cancel(refused)
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}

// roundTrip sends a request, and repeats it if the server no longer trusts the connection's CA. The
// server closes such connections, and a new one has the current certificate.
func (c *Client) roundTrip(req *http.Request) (*http.Response, error) {
	const maxAttempts = 5
	hasBody := req.Body != nil && req.Body != http.NoBody
	for attempt := 1; ; attempt++ {
		resp, err := c.http.Do(req)
		if err != nil || resp.StatusCode != http.StatusMisdirectedRequest || hasBody && req.GetBody == nil || attempt == maxAttempts {
			return resp, err
		}
		resp.Body.Close()
		if !hasBody {
			continue
		}
		req = req.Clone(req.Context())
		if req.Body, err = req.GetBody(); err != nil {
			return nil, err
		}
	}
}

type expectedKey struct{}

// expect makes a member client accept only the key of n. It closes a kept connection with another
// key, which may lead to a removed node that had the same address. The transport then dials again.
func expect(ctx context.Context, n cluster.Node) context.Context {
	ctx = context.WithValue(ctx, expectedKey{}, n)
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(got httptrace.GotConnInfo) {
		if conn, ok := got.Conn.(*tls.Conn); ok && got.Reused && checkKey(ctx, conn.ConnectionState()) != nil {
			conn.NetConn().Close()
		}
	}})
}

func expected(ctx context.Context) cluster.Node {
	n, _ := ctx.Value(expectedKey{}).(cluster.Node)
	return n
}

// ErrWrongKey means that a member's address answers with a certificate of the cluster, but with
// another key than the member's.
var ErrWrongKey = errors.New("the server does not have the key that is registered for this member; " +
	"that host has an old or another identity, or most managers were reverted to snapshots from before it joined")

// checkKey refuses a server that has a valid certificate, but not the key of the expected member.
func checkKey(ctx context.Context, c tls.ConnectionState) error {
	if expected(ctx).Key != cluster.KeyID(c.PeerCertificates[0].RawSubjectPublicKeyInfo) {
		return ErrWrongKey
	}
	return nil
}

// members admits only current members. It checks the caller when the headers arrive, and again
// with each part of the body.
func (b Backend) members(next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if refused, reconnect := b.refusal(r.TLS); refused != nil {
			if reconnect {
				w.Header().Set("Connection", "close")
			}
			fail(w, refused)
			return
		}
		checked := *r // http.Server still needs the original body
		checked.Body = &memberBody{ReadCloser: r.Body, backend: &b, conn: r.TLS}
		next(w, &checked)
	})
}

// managers is like members, but refuses runners and witnesses.
func (b Backend) managers(next http.HandlerFunc) http.Handler {
	return b.members(func(w http.ResponseWriter, r *http.Request) {
		if caller := b.Caller(r.TLS); caller.Kind != cluster.Manager {
			fail(w, Errorf(http.StatusForbidden, CodeForbidden, "%s is a %s; only a manager may do this", caller.Name, caller.Kind))
			return
		}
		next(w, r)
	})
}

// managersAndRunners is like members, but refuses witnesses. It guards the application's data. The
// kind in the certificate decides, because a witness can forge the members' records.
func (b Backend) managersAndRunners(next http.HandlerFunc) http.Handler {
	return b.members(func(w http.ResponseWriter, r *http.Request) {
		if caller := b.Caller(r.TLS); !caller.Kind.RunsApplication() {
			fail(w, Errorf(http.StatusForbidden, CodeForbidden,
				"%s is a %s, and may not read the application's data; run the command on a manager", caller.Name, caller.Kind))
			return
		}
		next(w, r)
	})
}
