package api

import (
	"context"
	"crypto/subtle"
	"encoding/json"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// Node is the part of the handler that the HTTP servers use.
type Node interface {
	Mode() cluster.Mode // without I/O
	Report(ctx context.Context) cluster.Report
	// Active returns the active node, as far as this one knows.
	Active() (cluster.Node, bool)
	// MayHandOver returns the error with which HandOver would refuse, or nil.
	MayHandOver(ctx context.Context, target string) error
	HandOver(ctx context.Context, target, why string, skipFiles bool) error
	// Force makes the node active even if it lacks acknowledged commits.
	Force(ctx context.Context) error
}

// StatusOptions configures the plain HTTP port.
type StatusOptions struct {
	Paths     []string // aliases of /status
	BasicAuth string   // user:password; empty: no authentication
	// WaitFiles waits until standbys have the files of this node.
	WaitFiles func(context.Context, cluster.FilesWait) error
	Metrics   http.Handler // may be nil
}

// StatusHandler serves load balancers. /status returns 200 on the active node and 400 elsewhere.
// Patroni's health paths return 200 or 503. /active/PATH redirects to PATH on the active node, and
// /active to its /status.
func StatusHandler(n Node, o StatusOptions) http.Handler {
	mux := http.NewServeMux()
	status := func(w http.ResponseWriter, r *http.Request) { serveStatus(w, r, n) }
	mux.HandleFunc("/status", status)
	for path, passes := range healthPaths {
		mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) { serveHealth(w, r, n, passes) })
	}
	if o.Metrics != nil {
		mux.Handle("GET /metrics", withoutBody(o.Metrics))
	}
	mux.HandleFunc("GET /files/wait", filesWaitHandler(n, o.WaitFiles))
	toActive := func(w http.ResponseWriter, r *http.Request) {
		redirect(w, r, n, CodeRedirect, strings.TrimPrefix(r.URL.Path, "/active"))
	}
	mux.HandleFunc("/active", toActive)
	mux.HandleFunc("/active/", toActive)
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		if slices.Contains(o.Paths, r.URL.Path) {
			status(w, r)
			return
		}
		notFound(w, r)
	})
	if o.BasicAuth == "" {
		return mux
	}
	return basicAuth(mux, o.BasicAuth)
}

// withoutBody hides the body of a request. A stranger could withhold it, and so hold up next.
func withoutBody(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		bare := *r // http.Server still needs the original body
		bare.Body, bare.ContentLength, bare.TransferEncoding = http.NoBody, 0, nil
		next.ServeHTTP(w, &bare)
	}
}

// healthPaths are the paths that configurations for Patroni use, and when each answers 200.
var healthPaths = map[string]func(cluster.Report) bool{
	"/leader": isOpen, "/primary": isOpen, "/master": isOpen, "/read-write": isOpen,
	"/replica":   isStandby,
	"/read-only": func(r cluster.Report) bool { return isOpen(r) || isStandby(r) },
	"/health":    serves, "/ready": serves, "/readiness": serves,
	"/live": always, "/liveness": always,
}

func isOpen(r cluster.Report) bool    { return r.Mode != cluster.Closed }
func isStandby(r cluster.Report) bool { return r.Role() == cluster.RoleStandby }
func always(cluster.Report) bool      { return true }

// serveHealth answers OPTIONS like GET, because that is how HAProxy asks by default. With ?lag=, a
// standby also fails if it is further behind.
func serveHealth(w http.ResponseWriter, r *http.Request, n Node, passes func(cluster.Report) bool) {
	if r.Method == http.MethodOptions {
		w.Header().Set("Allow", "GET, HEAD, OPTIONS")
	} else if !readOnly(w, r) {
		return
	}
	maxLag, err := parseSize(r.URL.Query().Get("lag"))
	if err != nil {
		fail(w, Errorf(http.StatusBadRequest, CodeBadRequest, "lag must be a size such as 1048576, 16kB or 10MB"))
		return
	}
	report, code := reportOf(r, n), http.StatusOK
	if !passes(report) || isStandby(report) && report.LagBytes != nil && *report.LagBytes > maxLag {
		code = http.StatusServiceUnavailable
	}
	reply(w, code, statusOf(report))
}

// parseSize parses bytes with PostgreSQL's units. An empty text is no limit.
func parseSize(text string) (int64, error) {
	if text == "" {
		return math.MaxInt64, nil
	}
	digits := strings.TrimRight(text, "kMGB")
	shift, known := map[string]int{"": 0, "B": 0, "kB": 10, "MB": 20, "GB": 30}[text[len(digits):]]
	n, err := strconv.ParseUint(digits, 10, 63-shift)
	if !known {
		err = strconv.ErrSyntax
	}
	return int64(n) << shift, err
}

// serves reports whether a node is working in one of the roles of its kind.
func serves(r cluster.Report) bool {
	return r.Mode != cluster.Closed || r.Role() != cluster.RoleNone || r.State == cluster.WitnessState
}

func serveStatus(w http.ResponseWriter, r *http.Request, n Node) {
	if !readOnly(w, r) {
		return
	}
	report, code := reportOf(r, n), http.StatusBadRequest
	if asked := r.URL.Query().Get("mode"); report.Mode != cluster.Closed && (asked == "" || asked == string(report.Mode)) {
		code = http.StatusOK
	}
	reply(w, code, statusOf(report))
}

// reportOf returns the node's report. That takes time, so it reads the mode again afterwards.
func reportOf(r *http.Request, n Node) cluster.Report {
	report := n.Report(r.Context())
	if now := n.Mode(); now != report.Mode {
		report.Open, report.Mode = false, cluster.Closed
	}
	return report
}

func statusOf(r cluster.Report) Status {
	s := Status{Status: "standby", Node: r.Node, Cluster: r.Cluster, Role: r.State,
		Mode: r.Mode, Epoch: r.Epoch, Paused: r.Paused, Services: r.Services}
	switch {
	case r.Mode != cluster.Closed:
		s.Status = "active"
	case r.State == cluster.RunnerState, r.State == cluster.WitnessState:
		s.Status = string(r.State)
	}
	if s.Mode == cluster.Closed {
		s.Mode = cluster.MajorityMode
	}
	s.AtRisk = r.Partition != nil
	s.Removed = r.State == cluster.Leaving
	return s
}

// readOnly reports whether the method is GET or HEAD. It answers OPTIONS and rejects the rest.
func readOnly(w http.ResponseWriter, r *http.Request) bool {
	switch r.Method {
	case http.MethodGet, http.MethodHead:
		return true
	case http.MethodOptions:
		w.Header().Set("Allow", "GET, HEAD, OPTIONS")
		w.WriteHeader(http.StatusOK)
	default:
		w.Header().Set("Allow", "GET, HEAD, OPTIONS")
		fail(w, Errorf(http.StatusMethodNotAllowed, CodeBadRequest, "%s is not supported here", r.Method))
	}
	return false
}

func basicAuth(next http.Handler, want string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user, password, _ := r.BasicAuth()
		got := user + ":" + password
		if subtle.ConstantTimeCompare([]byte(got), []byte(strings.TrimSpace(want))) != 1 {
			w.Header().Set("WWW-Authenticate", `Basic realm="understudy"`)
			fail(w, Errorf(http.StatusUnauthorized, CodeForbidden, "user name or password is wrong"))
			return
		}
		next.ServeHTTP(w, r)
	})
}

func reply(w http.ResponseWriter, code int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	// An error means that the client has gone.
	_ = json.NewEncoder(w).Encode(body)
}

func notFound(w http.ResponseWriter, r *http.Request) {
	fail(w, Errorf(http.StatusNotFound, CodeNotFound, "there is no %s %s here", r.Method, r.URL.Path))
}

func fail(w http.ResponseWriter, e *Error) { reply(w, e.Status, e) }
