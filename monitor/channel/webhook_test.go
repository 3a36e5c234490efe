package channel

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/alert"
)

// forgottenConn drops its data once a router has restarted, and reports no error.
type forgottenConn struct {
	net.Conn
	restarts *atomic.Int32
	openedAt int32
}

func (c forgottenConn) Write(p []byte) (int, error) {
	if c.restarts.Load() != c.openedAt {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// HTTP/2 keeps a connection even after a timeout, so each retry would fail on it too.
func TestWebhookArrivesAfterARouterHasForgottenItsConnections(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	formerDial, formerTransport, transport := dial, poster.Transport, newTransport()
	defer func() { dial, poster.Transport = formerDial, formerTransport }()
	transport.TLSClientConfig, poster.Transport = server.Client().Transport.(*http.Transport).TLSClientConfig, transport
	var restarts atomic.Int32
	dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := formerDial(ctx, network, address)
		return forgottenConn{c, &restarts, restarts.Load()}, err
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	for i := range 2 {
		if err := (webhook{URL: server.URL}).send(ctx, alert.Message{}); err != nil {
			t.Fatalf("message %d: %v", i+1, err)
		}
		restarts.Add(1)
	}
}
