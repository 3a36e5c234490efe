package api

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"strconv"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/understudy-ha/understudy/cluster"
)

// Files is the API of file-sync. filesync.Engine documents the methods.
type Files interface {
	Wait(ctx context.Context, w cluster.FilesWait) error
	DecideRemoval(ctx context.Context, folder cluster.FilePath, confirm bool) (files int, err error)
	Supersede(ctx context.Context) error
	Conflicts() []cluster.File
	Written(ctx context.Context, limit int) ([]cluster.File, error)
	Versions(path cluster.FilePath) ([]cluster.FileVersion, error)
	ReadVersion(v cluster.FileVersion) (io.ReadCloser, error)
	Restore(v cluster.FileVersion, data io.Reader, overwrite bool) (restored bool, err error)
}

type waitRequest struct {
	cluster.FilesWait
	Timeout time.Duration `json:"timeout_ns"`
}

type removalRequest struct {
	Folder  cluster.FilePath `json:"folder"`
	Confirm bool             `json:"confirm"`
}

// restoreRequest is followed by the data of the file.
type restoreRequest struct {
	Version   cluster.FileVersion `json:"version"`
	Overwrite bool                `json:"overwrite"`
}

// FilesHandler serves /api/v1/files/ on file-sync's socket. It checks no caller: only understudy's
// user can open the socket, and handler-runner forwards only the calls of members.
func FilesHandler(f Files) http.Handler {
	mux := http.NewServeMux()
	handleFiles(mux, "wait", func(ctx context.Context, in waitRequest) (any, error) {
		ctx, cancel := context.WithTimeout(ctx, in.Timeout)
		defer cancel()
		err := f.Wait(ctx, in.FilesWait)
		if errors.Is(err, context.DeadlineExceeded) {
			err = Errorf(http.StatusGatewayTimeout, CodeTimeout, "%v", err)
		}
		return struct{}{}, err
	})
	handleFiles(mux, "removal", func(ctx context.Context, in removalRequest) (any, error) {
		return f.DecideRemoval(ctx, in.Folder, in.Confirm)
	})
	handleFiles(mux, "supersede", func(ctx context.Context, _ struct{}) (any, error) { return struct{}{}, f.Supersede(ctx) })
	handleFiles(mux, "conflicts", func(context.Context, struct{}) (any, error) { return f.Conflicts(), nil })
	handleFiles(mux, "written", func(ctx context.Context, limit int) (any, error) { return f.Written(ctx, max(limit, 0)) })
	handleFiles(mux, "versions", func(_ context.Context, path cluster.FilePath) (any, error) { return f.Versions(path) })
	mux.HandleFunc("POST /api/v1/files/read", func(w http.ResponseWriter, r *http.Request) {
		if err := serveVersion(w, r, f); err != nil {
			fail(w, Errorf(http.StatusNotFound, CodeNotFound, "%v", err))
		}
	})
	mux.HandleFunc("POST /api/v1/files/restore", func(w http.ResponseWriter, r *http.Request) {
		if err := serveRestore(w, r, f); err != nil {
			fail(w, Errorf(http.StatusConflict, CodeFailed, "%v", err))
		}
	})
	return mux
}

func handleFiles[In any](mux *http.ServeMux, name string, do func(context.Context, In) (any, error)) {
	mux.HandleFunc("POST /api/v1/files/"+name, func(w http.ResponseWriter, r *http.Request) { answer(w, r, do) })
}

func serveVersion(w http.ResponseWriter, r *http.Request, f Files) error {
	var v cluster.FileVersion
	if err := json.NewDecoder(io.LimitReader(r.Body, maxBody)).Decode(&v); err != nil {
		return err
	}
	data, err := f.ReadVersion(v)
	if err != nil {
		return err
	}
	defer data.Close()
	_, _ = io.Copy(w, data) // the reader knows the size
	return nil
}

func serveRestore(w http.ResponseWriter, r *http.Request, f Files) error {
	var in restoreRequest
	head := json.NewDecoder(io.LimitReader(r.Body, maxBody))
	if err := head.Decode(&in); err != nil {
		return err
	}
	restored, err := f.Restore(in.Version, io.MultiReader(head.Buffered(), r.Body), in.Overwrite)
	_, _ = io.Copy(io.Discard, r.Body) // a caller that is still sending would miss the answer
	if err == nil {
		reply(w, http.StatusOK, restored)
	}
	return err
}

// waitFiles forwards a wait to file-sync. A witness needs it for set-active and nodes wait, but
// does not learn why it failed, because the error may name files. The caller chooses the timeout,
// so the wait also ends with its membership.
func (b Backend) waitFiles(w http.ResponseWriter, r *http.Request) {
	if !b.Caller(r.TLS).Kind.RunsApplication() {
		w = &withoutReason{ResponseWriter: w}
	}
	ctx, cancel := b.whileMember(r.Context(), r.TLS)
	defer cancel()
	b.Files.ServeHTTP(w, r.WithContext(ctx))
}

// withoutReason replaces the body of a failed wait.
type withoutReason struct {
	http.ResponseWriter
	failed bool
}

func (w *withoutReason) WriteHeader(status int) {
	if w.failed = status >= http.StatusBadRequest; !w.failed {
		w.ResponseWriter.WriteHeader(status)
		return
	}
	code := CodeFailed
	if status == http.StatusGatewayTimeout {
		code = CodeTimeout
	}
	w.Header().Del("Content-Length")
	fail(w.ResponseWriter, Errorf(status, code, "too few nodes have the files; 'understudy files wait' on a manager says why"))
}

func (w *withoutReason) Write(body []byte) (int, error) {
	if w.failed {
		return len(body), nil
	}
	return w.ResponseWriter.Write(body)
}

// Unwrap lets Forward control the response.
func (w *withoutReason) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// NewSocketClient returns a client that sends every call to the socket of a daemon on this host.
func NewSocketClient(socket string) *Client {
	return newClient(&http.Transport{DialTLSContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return dialer.DialContext(ctx, "unix", socket)
	}})
}

// Forward returns a handler that passes requests on to a daemon, through a client from
// NewSocketClient.
func (c *Client) Forward(daemon string) http.Handler {
	proxy := &httputil.ReverseProxy{
		Transport: c.http.Transport,
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "https", daemon },
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			if refused, ok := errors.AsType[*Error](err); ok { // from a memberBody, or from whileMember
				fail(w, refused)
				return
			}
			code := CodeFailed
			if IsUndelivered(err) {
				code = CodeUndelivered
			}
			fail(w, Errorf(http.StatusServiceUnavailable, code, "%s does not answer (%v); see 'systemctl status understudy-%[1]s'", daemon, err))
		},
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// By default, the start of the response closes the request's body. If the proxy still
		// reads it, the proxy truncates the response.
		_ = http.NewResponseController(w).EnableFullDuplex()
		// In that mode, http.Server panics if it reaches the body's end only after the handler.
		// Close reads the rest. But a caller that expects "100 Continue" may send none before the
		// answer, and the server does not reuse its connection then.
		if r.Header.Get("Expect") == "" || !r.ProtoAtLeast(1, 1) {
			defer r.Body.Close()
		}
		proxy.ServeHTTP(w, r)
	})
}

// WaitFiles waits until other nodes have the files written on n so far. It times out shortly before
// the deadline of ctx, so that the error can name what is missing.
func (c *Client) WaitFiles(ctx context.Context, n cluster.Node, w cluster.FilesWait) error {
	in := waitRequest{w, 24 * time.Hour}
	if deadline, ok := ctx.Deadline(); ok {
		left := time.Until(deadline)
		in.Timeout = left - min(left/5, time.Second)
	}
	return c.call(ctx, http.MethodPost, n, "files/wait", in, nil)
}

// DecideRemoval confirms or refuses a held removal, and returns how many files it has.
func (c *Client) DecideRemoval(ctx context.Context, active cluster.Node, folder cluster.FilePath, confirm bool) (files int, err error) {
	err = c.call(ctx, http.MethodPost, active, "files/removal", removalRequest{folder, confirm}, &files)
	return files, err
}

// SupersedeFiles makes the files of the active node win against all changes that it lacks.
func (c *Client) SupersedeFiles(ctx context.Context, active cluster.Node) error {
	return c.call(ctx, http.MethodPost, active, "files/supersede", struct{}{}, nil)
}

// FileConflicts lists the conflict copies on a node.
func (c *Client) FileConflicts(ctx context.Context, n cluster.Node) (list []cluster.File, err error) {
	err = c.call(ctx, http.MethodPost, n, "files/conflicts", struct{}{}, &list)
	return list, err
}

// WrittenFiles lists the last files that the application wrote or removed on a node.
func (c *Client) WrittenFiles(ctx context.Context, n cluster.Node, limit int) (list []cluster.File, err error) {
	err = c.call(ctx, http.MethodPost, n, "files/written", limit, &list)
	return list, err
}

// FileVersions lists the versions of a path that a node keeps.
func (c *Client) FileVersions(ctx context.Context, n cluster.Node, path cluster.FilePath) (list []cluster.FileVersion, err error) {
	err = c.call(ctx, http.MethodPost, n, "files/versions", path, &list)
	return list, err
}

// ReadVersion opens the data of a regular file's version, on the node that keeps it.
func (c *Client) ReadVersion(ctx context.Context, keeper cluster.Node, v cluster.FileVersion) (io.ReadCloser, error) {
	return c.stream(ctx, keeper, "files/read", v, http.NoBody)
}

// RestoreFile copies a version from the node that keeps it into the folder of the active node.
func (c *Client) RestoreFile(ctx context.Context, keeper, active cluster.Node, v cluster.FileVersion, overwrite bool) (restored bool, err error) {
	var data io.ReadCloser = http.NoBody
	if v.Mode.IsRegular() {
		if data, err = c.ReadVersion(ctx, keeper, v); err != nil {
			return false, err
		}
		defer data.Close()
	}
	answer, err := c.stream(ctx, active, "files/restore", restoreRequest{v, overwrite}, data)
	if err != nil {
		return false, err
	}
	defer answer.Close()
	err = json.NewDecoder(answer).Decode(&restored)
	return restored, err
}

// stream posts head as JSON, followed by data.
func (c *Client) stream(ctx context.Context, n cluster.Node, path string, head any, data io.Reader) (io.ReadCloser, error) {
	text, err := json.Marshal(head)
	if err != nil {
		return nil, err
	}
	var body io.Reader = bytes.NewReader(text)
	if data != http.NoBody {
		body = io.MultiReader(body, data)
	}
	req, err := http.NewRequestWithContext(expect(ctx, n), http.MethodPost, "https://"+hostPort(n.Address, n.Ports.API)+"/api/v1/"+path, body)
	if err != nil {
		return nil, err
	}
	return c.send(req, n.Name)
}

const (
	maxWaitTimeout = 10 * time.Minute
	maxWaiters     = 256 // from this host, and as many from all others: anybody may call the port
)

// filesWaitHandler serves GET /files/wait?standbys=1&timeout=10s to the application.
func filesWaitHandler(n Node, wait func(context.Context, cluster.FilesWait) error) http.HandlerFunc {
	local, remote := semaphore.NewWeighted(maxWaiters), semaphore.NewWeighted(maxWaiters)
	return func(w http.ResponseWriter, r *http.Request) {
		count, badCount := strconv.Atoi(cmp.Or(r.FormValue("standbys"), "1"))
		timeout, badTimeout := time.ParseDuration(cmp.Or(r.FormValue("timeout"), "10s"))
		if badCount != nil || badTimeout != nil || count < 1 || timeout <= 0 || timeout > maxWaitTimeout {
			fail(w, Errorf(http.StatusBadRequest, CodeBadRequest,
				"standbys must be 1 or more, and timeout a duration of up to %s, such as 10s", maxWaitTimeout))
			return
		}
		notActive := Errorf(http.StatusServiceUnavailable, CodeNotActive,
			"this node is not active, so files that are written here are not replicated")
		if n.Mode() == cluster.Closed {
			fail(w, notActive)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), timeout)
		defer cancel()
		waiters := remote
		if isFromThisHost(r) {
			waiters = local
		}
		err := waiters.Acquire(ctx, 1)
		if err == nil {
			defer waiters.Release(1)
			err = wait(ctx, cluster.FilesWait{Count: count, Strict: true})
		}
		// The error may name files, and this port is open to anyone.
		const advice = "too few standbys have the files; 'understudy files wait' says why"
		switch {
		case errors.Is(err, context.DeadlineExceeded):
			fail(w, Errorf(http.StatusGatewayTimeout, CodeTimeout, advice))
		case err != nil:
			fail(w, Errorf(http.StatusServiceUnavailable, CodeFailed, advice))
		case n.Mode() == cluster.Closed: // a failover may have undone the last removals
			fail(w, notActive)
		default:
			reply(w, http.StatusOK, map[string]int{"standbys": count})
		}
	}
}

// isFromThisHost reports whether a request comes from loopback or from the address it called.
func isFromThisHost(r *http.Request) bool {
	remote, err := netip.ParseAddrPort(r.RemoteAddr)
	local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	return err == nil && ok && (remote.Addr().IsLoopback() || remote.Addr() == local.AddrPort().Addr().Unmap())
}
