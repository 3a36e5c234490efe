package api

import (
	"context"
	"crypto/tls"
	"errors"
	"net/http"

	"github.com/understudy-ha/understudy/cluster"
)

// CloseOutdated refuses requests on connections whose CA this node no longer trusts, and closes
// those connections. A Client then repeats its request on a new one, with its current certificate.
func CloseOutdated(outdated func(*tls.ConnectionState) bool, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !outdated(r.TLS) {
			next.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Connection", "close")
		fail(w, Errorf(http.StatusMisdirectedRequest, CodeForbidden, "the cluster's CA was replaced after this connection was opened; connect again"))
	})
}

// roundTrip sends a request, and repeats it if CloseOutdated has refused it. Each refusal closes
// one of the pooled connections.
func (c *Client) roundTrip(req *http.Request) (*http.Response, error) {
	const maxAttempts = 5
	for attempt := 1; ; attempt++ {
		resp, err := c.http.Do(req)
		if err != nil || resp.StatusCode != http.StatusMisdirectedRequest || req.GetBody == nil || attempt == maxAttempts {
			return resp, err
		}
		resp.Body.Close()
		req = req.Clone(req.Context())
		if req.Body, err = req.GetBody(); err != nil {
			return nil, err
		}
	}
}

type expectedKey struct{}

// expect makes a member client accept only the key of n on new connections.
func expect(ctx context.Context, n cluster.Node) context.Context {
	return context.WithValue(ctx, expectedKey{}, n)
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
