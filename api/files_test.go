package api_test

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
)

// lateEOF is the body of a request whose reader is descheduled before it looks for more data.
type lateEOF struct {
	io.ReadCloser
	reads int
}

func (b *lateEOF) Read(p []byte) (int, error) {
	if b.reads++; b.reads > 1 {
		time.Sleep(50 * time.Millisecond)
	}
	return b.ReadCloser.Read(p)
}

// file-sync may begin to answer before the proxy has seen the end of the request.
func TestForwardKeepsAnEarlyAnswerWhole(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	check(t, err)
	defer l.Close()
	half := strings.Repeat("x", 1<<16)
	go http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, half)
		time.Sleep(200 * time.Millisecond)
		_, _ = io.WriteString(w, half)
	}))
	forward := api.NewSocketClient(socket).Forward("file-sync")
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r = r.Clone(r.Context())
		r.Body = &lateEOF{ReadCloser: r.Body}
		forward.ServeHTTP(w, r)
	}))
	defer proxy.Close()

	answer, err := http.Post(proxy.URL, "application/json", strings.NewReader("{}"))
	check(t, err)
	defer answer.Body.Close()
	if n, err := io.Copy(io.Discard, answer.Body); err != nil || int(n) != 2*len(half) {
		t.Errorf("read %d of %d bytes: %v", n, 2*len(half), err)
	}
}
