package api_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// lateEOF is the body of a request whose reader is descheduled before it looks for more data.
type lateEOF struct {
	io.ReadCloser
	reads  int
	resume <-chan struct{}
	result chan<- error // of the late read
}

func (b *lateEOF) Read(p []byte) (int, error) {
	if b.reads++; b.reads != 2 {
		return b.ReadCloser.Read(p)
	}
	<-b.resume
	n, err := b.ReadCloser.Read(p)
	b.result <- err
	return n, err
}

// file-sync may begin to answer before the proxy has seen the end of the request.
func TestForwardKeepsAnEarlyAnswerWhole(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	must(t, err)
	defer l.Close()
	half := strings.Repeat("x", 1<<16)
	answered, lateRead := make(chan struct{}), make(chan error, 1)
	go http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, half)
		select {
		case err := <-lateRead:
			if !errors.Is(err, io.EOF) {
				t.Errorf("the proxy cannot read the end of the request: %v", err)
			}
			_, _ = io.WriteString(w, half)
		case <-r.Context().Done():
		}
	}))
	forward := api.NewSocketClient(socket).Forward("file-sync")
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r = r.Clone(r.Context())
		r.Body = &lateEOF{ReadCloser: r.Body, resume: answered, result: lateRead}
		forward.ServeHTTP(w, r)
	}))
	defer proxy.Close()

	client := http.Client{Timeout: 10 * time.Second}
	answer, err := client.Post(proxy.URL, "application/json", strings.NewReader("{}"))
	close(answered)
	must(t, err)
	defer answer.Body.Close()
	if n, err := io.Copy(io.Discard, answer.Body); err != nil || int(n) != 2*len(half) {
		t.Errorf("read %d of %d bytes: %v", n, 2*len(half), err)
	}
}

// Anybody can send a body to job-runner's paths. If the proxy leaves it unread, http.Server panics.
func TestForwardKeepsTheConnectionAfterAnUnreadBody(t *testing.T) {
	proxy := httptest.NewServer(api.NewSocketClient(filepath.Join(t.TempDir(), "missing")).Forward("job-runner"))
	defer proxy.Close()
	conn, err := net.Dial("tcp", proxy.Listener.Addr().String())
	must(t, err)
	defer conn.Close()
	answers := bufio.NewReader(conn)
	for i := range 3 {
		_, err := io.WriteString(conn, "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}")
		must(t, err)
		answer, err := http.ReadResponse(answers, nil)
		if err != nil {
			t.Fatalf("request %d: %v", i+1, err)
		}
		must(t, answer.Body.Close())
		if answer.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("request %d: got %s", i+1, answer.Status)
		}
	}
}

// With this header, a caller such as curl sends the body only when it is asked to.
func TestForwardFailsWithoutWaitingForTheBody(t *testing.T) {
	proxy := httptest.NewServer(api.NewSocketClient(filepath.Join(t.TempDir(), "missing")).Forward("job-runner"))
	defer proxy.Close()
	conn, err := net.Dial("tcp", proxy.Listener.Addr().String())
	must(t, err)
	defer conn.Close()
	must(t, conn.SetDeadline(time.Now().Add(5*time.Second)))
	_, err = io.WriteString(conn, "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n")
	must(t, err)
	answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
	must(t, err)
	defer answer.Body.Close()
	if text, err := io.ReadAll(answer.Body); err != nil || !strings.Contains(string(text), "job-runner does not answer") {
		t.Errorf("got %q, %v", text, err)
	}
}

// The application calls from its own host. Waits from other hosts must not keep it waiting.
func TestStrangersCannotBlockTheApplicationsWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		handler := api.StatusHandler(active(), api.StatusOptions{WaitFiles: func(ctx context.Context, w cluster.FilesWait) error {
			if w.Count > 1 {
				<-ctx.Done()
			}
			return ctx.Err()
		}})
		own := &net.TCPAddr{IP: net.ParseIP("10.0.0.1"), Port: 8008}
		ctx := context.WithValue(t.Context(), http.LocalAddrContextKey, own)
		get := func(from, query string) int {
			w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodGet, "/files/wait?"+query, nil)
			r.RemoteAddr = net.JoinHostPort(from, "40000")
			handler.ServeHTTP(w, r)
			return w.Code
		}
		for i := range 256 {
			go get(strangerAddress(i), "standbys=2&timeout=10m")
		}
		synctest.Wait()
		for from, want := range map[string]int{"10.0.0.1": 200, "127.0.0.1": 200, "::1": 200, "10.0.0.2": 504} {
			if got := get(from, ""); got != want {
				t.Errorf("a wait from %s got the status %d, want %d", from, got, want)
			}
		}
	})
}

// A failover undoes the removals that are not confirmed yet, and that ends their wait.
func TestAWaitFailsIfTheNodeIsNoLongerActive(t *testing.T) {
	node := active()
	handler := api.StatusHandler(node, api.StatusOptions{WaitFiles: func(context.Context, cluster.FilesWait) error {
		node.mode = cluster.Closed
		return nil
	}})
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/files/wait", nil))
	if w.Code != http.StatusServiceUnavailable {
		t.Errorf("got the status %d, want 503", w.Code)
	}
}

// A mass removal, or a busy week, leaves more versions than the usual limit has room for.
func TestAManagerCanListManyVersions(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		padding := strings.Repeat(" ", 1<<20)
		for range 128 {
			_, _ = io.WriteString(w, padding)
		}
		_, _ = io.WriteString(w, "[{}]")
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	node := cluster.Node{Name: "b", Address: "127.0.0.1", Ports: cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}}
	if list, err := client.FileVersions(t.Context(), node, "/data"); len(list) != 1 {
		t.Errorf("got %d versions: %v", len(list), err)
	}
}
