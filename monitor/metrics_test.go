package monitor

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/node"
)

// serveMetrics connects a status port to the monitor's socket, as handler-runner does. wrap gets
// the monitor's handler.
func serveMetrics(t *testing.T, wrap func(http.Handler) http.Handler) *httptest.Server {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	monitor := &http.Server{Handler: api.MonitorHandler(wrap(newMetrics(&node.Host{}).handler()), nil), ReadHeaderTimeout: time.Second}
	go func() { _ = monitor.Serve(l) }()
	status := httptest.NewServer(api.StatusHandler(nil, api.StatusOptions{Metrics: api.NewSocketClient(socket).Forward("monitor")}))
	t.Cleanup(func() { monitor.Close(); status.Close() })
	return status
}

func expectScrape(t *testing.T, status *httptest.Server) {
	t.Helper()
	status.Client().Timeout = 10 * time.Second
	answer, err := status.Client().Get(status.URL + "/metrics")
	if err != nil {
		t.Error(err)
		return
	}
	if answer.Body.Close(); answer.StatusCode != http.StatusOK {
		t.Errorf("a scrape gets %s", answer.Status)
	}
}

func TestStrangersCannotBlockTheMetrics(t *testing.T) {
	t.Run("by withholding a body", func(t *testing.T) {
		const strangers = 8
		arrived := make(chan struct{}, strangers+1)
		status := serveMetrics(t, func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				arrived <- struct{}{}
				next.ServeHTTP(w, r)
			})
		})
		for range strangers {
			conn, err := net.Dial("tcp", status.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			fmt.Fprint(conn, "GET /metrics HTTP/1.1\r\nHost: a\r\nAccept-Encoding: identity\r\nContent-Length: 1\r\n\r\n")
			<-arrived
		}
		expectScrape(t, status)
	})
	t.Run("by asking at the same time", func(t *testing.T) {
		const callers = 16
		var writing, done sync.WaitGroup
		writing.Add(callers)
		handler := newMetrics(&node.Host{}).handler()
		for range callers {
			done.Go(func() {
				w := slowWriter{httptest.NewRecorder(), sync.OnceFunc(func() { writing.Done(); writing.Wait() })}
				if handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil)); w.Code != http.StatusOK {
					t.Errorf("a scrape gets the status %d", w.Code)
				}
			})
		}
		done.Wait()
	})
}

// slowWriter calls wait before each write.
type slowWriter struct {
	*httptest.ResponseRecorder
	wait func()
}

func (w slowWriter) Write(p []byte) (int, error) {
	w.wait()
	return w.ResponseRecorder.Write(p)
}
