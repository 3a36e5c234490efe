package api

import (
	"context"
	"net/http"

	"github.com/understudy-ha/understudy/cluster"
)

// Certificates manages the certificates of the node that serves the API. Results are sent as JSON.
type Certificates interface {
	// Describe returns the node's certificate and the CAs that it trusts.
	Describe() (any, error)
	// Renew gets the node a new certificate and puts it to use.
	Renew(ctx context.Context) (any, error)
	// Trust makes the node trust only these CAs. A manager also gets the key of one of them.
	Trust(ctx context.Context, cas, key []byte) error
	// Sign signs a member's certificate request, and returns the certificate as PEM.
	Sign(member cluster.Node, csr []byte) ([]byte, error)
	// KeepGossipKey saves Consul's gossip key on the node.
	KeepGossipKey(key string) error
}

// GossipKeyRequest is the body of POST /api/v1/gossip-key.
type GossipKeyRequest struct {
	Key string `json:"key"`
}

// SignRequest is the body of POST /api/v1/certificates/sign.
type SignRequest struct {
	CSR []byte `json:"csr"`
}

// TrustRequest is the body of POST /api/v1/certificates/trust. It holds the CAs as PEM, with the
// signing one first. For a manager it also holds the key of one of them.
type TrustRequest struct {
	CAs []byte `json:"cas"`
	Key []byte `json:"key,omitempty"`
}

// SignReply is the reply to a SignRequest.
type SignReply struct {
	Certificate []byte `json:"certificate"`
}

func (b Backend) certificates(mux *http.ServeMux) {
	mux.Handle("GET /api/v1/certificates", b.members(func(w http.ResponseWriter, r *http.Request) {
		out, err := b.Certificates.Describe()
		if err != nil {
			fail(w, Errorf(http.StatusInternalServerError, CodeFailed, "%v", err))
			return
		}
		reply(w, http.StatusOK, out)
	}))
	mux.Handle("POST /api/v1/certificates/renew", b.members(func(w http.ResponseWriter, r *http.Request) {
		if caller := b.Caller(r.TLS); caller.Kind != cluster.Manager && caller.Name != b.Node.Report(r.Context()).Node {
			fail(w, Errorf(http.StatusForbidden, CodeForbidden, "a %s can renew only its own certificate; run the command on a manager", caller.Kind))
			return
		}
		answer(w, r, func(ctx context.Context, _ struct{}) (any, error) { return b.Certificates.Renew(ctx) })
	}))
	mux.Handle("POST /api/v1/certificates/trust", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in TrustRequest) (any, error) {
			return struct{}{}, b.Certificates.Trust(ctx, in.CAs, in.Key)
		})
	}))
	mux.Handle("POST /api/v1/certificates/sign", b.members(func(w http.ResponseWriter, r *http.Request) {
		// The kind comes from the certificate, because a witness can change its record at any moment.
		member := b.Caller(r.TLS)
		member.Address = b.View().Nodes[member.Name].Address
		answer(w, r, func(ctx context.Context, in SignRequest) (any, error) {
			cert, err := b.Certificates.Sign(member, in.CSR)
			return SignReply{cert}, err
		})
	}))
	mux.Handle("POST /api/v1/gossip-key", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(_ context.Context, in GossipKeyRequest) (any, error) {
			return struct{}{}, b.Certificates.KeepGossipKey(in.Key)
		})
	}))
}

// KeepGossipKey makes the node save Consul's gossip key.
func (c *Client) KeepGossipKey(ctx context.Context, n cluster.Node, key string) error {
	return c.call(ctx, http.MethodPost, n, "gossip-key", GossipKeyRequest{key}, nil)
}

// Certificates decodes the node's certificate and CAs into out.
func (c *Client) Certificates(ctx context.Context, n cluster.Node, out any) error {
	return c.call(ctx, http.MethodGet, n, "certificates", nil, out)
}

// Renew makes the node renew its certificate, and decodes the result into out.
func (c *Client) Renew(ctx context.Context, n cluster.Node, out any) error {
	return c.call(ctx, http.MethodPost, n, "certificates/renew", struct{}{}, out)
}

// Trust makes the node trust only these CAs.
func (c *Client) Trust(ctx context.Context, n cluster.Node, cas, key []byte) error {
	return c.call(ctx, http.MethodPost, n, "certificates/trust", TrustRequest{cas, key}, nil)
}

// Sign asks a manager to sign this node's certificate.
func (c *Client) Sign(ctx context.Context, n cluster.Node, csr []byte) ([]byte, error) {
	var out SignReply
	err := c.call(ctx, http.MethodPost, n, "certificates/sign", SignRequest{csr}, &out)
	return out.Certificate, err
}
