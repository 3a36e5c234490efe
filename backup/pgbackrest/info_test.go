package pgbackrest

import (
	"fmt"
	"net"
	"net/http/httptest"
	"strings"
	"testing"
)

// pgBackRest has the same kind of error for a wrong key and for a certificate that it refuses.
func TestRefusedCertificateIsNoWrongKey(t *testing.T) {
	t.Parallel()
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	host, port, _ := net.SplitHostPort(server.Listener.Addr().String())
	r := Repository{Path: "/database", Key: "key", KeepDays: 1, Local: Server{SocketDir: t.TempDir()},
		S3: &S3{Host: host, Port: port, Bucket: "bucket", Region: "region", AccessKey: "access", SecretKey: "secret"}}
	if _, err := r.Info(t.Context()); !strings.Contains(fmt.Sprint(err), "unable to verify certificate") {
		t.Errorf("got %v, want the error about the certificate", err)
	}
}
