package api

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/logs"
)

// Client calls the API of other nodes. It keeps its connections open, so that
// an election does not wait for handshakes.
type Client struct{ http *http.Client }

// NewClient returns a client that uses conf for TLS. A node's certificate must name its address.
func NewClient(conf *tls.Config) *Client {
	return newClient(&http.Transport{TLSClientConfig: conf})
}

// NewMemberClient returns a long-lived client. It calls conf for each new connection, with the
// server's IP address, or a witness's name. The server must have the member's key. The client
// connects from own, this node's address, because a Server reserves capacity for members.
func NewMemberClient(own string, conf func(host string) *tls.Config) *Client {
	return newClient(&http.Transport{DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		host, port, err := net.SplitHostPort(address)
		if err != nil {
			return nil, err
		}
		ip := expected(ctx).Address
		raw, err := dialerFor(own, ip).DialContext(ctx, network, net.JoinHostPort(ip, port))
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
		defer cancel()
		conn := tls.Client(raw, conf(host))
		if err = conn.HandshakeContext(ctx); err == nil {
			err = checkKey(ctx, conn.ConnectionState())
		}
		if err != nil {
			raw.Close()
			return nil, err
		}
		return conn, nil
	}})
}

var dialer = &net.Dialer{Timeout: 2 * time.Second, KeepAlive: 5 * time.Second}

// dialerFor connects from own, unless host is of the other IP version.
func dialerFor(own, host string) *net.Dialer {
	d, from := *dialer, net.ParseIP(own)
	if from != nil && (from.To4() == nil) == (net.ParseIP(host).To4() == nil) {
		d.LocalAddr = &net.TCPAddr{IP: from}
	}
	return &d
}

const maxAnswer = 128 << 20

// maxVersionsAnswer has room for some two million versions of files. Only managers are asked.
const maxVersionsAnswer = 1 << 30

// maxAttemptAnswer has room for 1 MiB of output in base64, and for a job's progress. JSON can make
// the names of its files six times as long.
const maxAttemptAnswer = 2<<20 + 6*jobs.MaxProgress

// answerLimit returns how long the answer to a request may be. Daemons ask even runners and
// witnesses for the short ones, and decoding can take 50 times their size. A report has some
// kilobytes, and grows by some 40 bytes with each timeline.
func answerLimit(path string) int {
	switch path {
	case "/api/v1/ping", "/api/v1/node", "/api/v1/minority-vote", "/api/v1/jobs/offer":
		return maxBody
	case "/api/v1/jobs/attempt":
		return maxAttemptAnswer
	case "/api/v1/files/versions":
		return maxVersionsAnswer
	}
	return maxAnswer
}

const handshakeTimeout = 5 * time.Second

func newClient(t *http.Transport) *Client {
	t.DialContext, t.TLSHandshakeTimeout = dialer.DialContext, handshakeTimeout
	t.MaxIdleConnsPerHost, t.IdleConnTimeout = 2, 5*time.Minute
	t.MaxResponseHeaderBytes = maxHeader
	return &Client{&http.Client{
		Transport: t,
		// Do not follow redirects. If another node has become active, it must not hand over in place of
		// the node that was called.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// Ping checks that the node's API answers.
func (c *Client) Ping(ctx context.Context, n cluster.Node) error {
	return c.call(ctx, http.MethodGet, n, "ping", nil, nil)
}

// Probe is like Ping, and returns the voters that the node reaches, or nil if it does not know. It
// also returns Consul's leader if the node cannot use it.
func (c *Client) Probe(ctx context.Context, n cluster.Node) (reached []string, unusableLeader string, err error) {
	var r PingReply
	err = c.call(ctx, http.MethodGet, n, "ping", nil, &r)
	return r.Reached, r.UnusableLeader, err
}

// Report returns the node's report of its own state.
func (c *Client) Report(ctx context.Context, n cluster.Node) (r cluster.Report, err error) {
	if err = c.call(ctx, http.MethodGet, n, "node", nil, &r); err != nil || n.Kind == cluster.Manager {
		return r, err
	}
	if !n.Kind.HasDatabase() && r.ClaimsManagerRole() {
		return cluster.Report{}, fmt.Errorf("%s is a %s, but reports the role of a manager", n.Name, n.Kind)
	}
	// Package json reads times that it cannot write. One would break the output for all nodes.
	if err := json.NewEncoder(io.Discard).Encode(r); err != nil {
		return cluster.Report{}, fmt.Errorf("the report of %s is invalid: %w", n.Name, err)
	}
	return r, nil
}

// Detach asks the node to promise the epoch, stop receiving WAL and return its final position.
func (c *Client) Detach(ctx context.Context, n cluster.Node, epoch cluster.Epoch, seen uint64) (a election.Answer, err error) {
	err = c.call(ctx, http.MethodPost, n, "detach", DetachRequest{epoch, seen}, &a)
	return a, err
}

// OfferWAL asks a node that has promised the epoch to let this node catch up from its WAL.
func (c *Client) OfferWAL(ctx context.Context, n cluster.Node, epoch cluster.Epoch) (l cluster.WALOffer, err error) {
	err = c.call(ctx, http.MethodPost, n, "offer-wal", OfferWALRequest{epoch}, &l)
	return l, err
}

// ConfirmActive asks the node for a failsafe confirmation that this node is active in the epoch.
// It does not send the name, because the client certificate identifies the caller.
func (c *Client) ConfirmActive(ctx context.Context, n cluster.Node, _ string, epoch cluster.Epoch) (renewed bool, err error) {
	var r ConfirmReply
	err = c.call(ctx, http.MethodPost, n, "confirm-active", ConfirmRequest{epoch}, &r)
	return r.Renewed, err
}

// MinorityVote asks a node of the same minority partition for its answer in a minority election.
func (c *Client) MinorityVote(ctx context.Context, n cluster.Node) (a election.Answer, err error) {
	err = c.call(ctx, http.MethodPost, n, "minority-vote", struct{}{}, &a)
	return a, err
}

// Claim asks the active node to hand over to this node, whose partition has the latest write. An
// *Error with CodeClaimRefused is final.
func (c *Client) Claim(ctx context.Context, active cluster.Node, a election.Answer) error {
	return c.call(ctx, http.MethodPost, active, "claim", a, nil)
}

// LastWrite returns the time of the node's last data change after an LSN.
func (c *Client) LastWrite(ctx context.Context, n cluster.Node, after wal.LSN) (w election.LastWrite, err error) {
	err = c.call(ctx, http.MethodPost, n, "last-write", LastWriteRequest{after}, &w)
	return w, err
}

// SetActive asks the active node to hand over, or only checks that it can.
func (c *Client) SetActive(ctx context.Context, active cluster.Node, in SetActiveRequest) error {
	return c.call(ctx, http.MethodPost, active, "set-active", in, nil)
}

// Drill asks the active node to create or drop the database objects of a drill.
func (c *Client) Drill(ctx context.Context, active cluster.Node, open bool) error {
	return c.call(ctx, http.MethodPost, active, "drill", DrillRequest{open}, nil)
}

// Force asks the node to become active even if it lacks acknowledged commits.
func (c *Client) Force(ctx context.Context, n cluster.Node) error {
	return c.call(ctx, http.MethodPost, n, "force", struct{}{}, nil)
}

// Join asks the manager at address (IP:port) to admit this node.
func (c *Client) Join(ctx context.Context, address string, in JoinRequest) (out JoinReply, err error) {
	err = c.do(ctx, http.MethodPost, "https://"+address+"/api/v1/join", address, in, &out)
	return out, err
}

// Clock reads the clock of the member at address (IP:port). It needs no client certificate. The
// result can be off by took plus half a second.
func (c *Client) Clock(ctx context.Context, address string) (shows time.Time, took time.Duration, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+address+"/api/v1/ping", nil)
	if err != nil {
		return shows, 0, fmt.Errorf("ask %s: %w", address, err)
	}
	began := time.Now()
	resp, err := c.http.Do(req)
	if err != nil {
		return shows, 0, fmt.Errorf("ask %s: %w", address, shortError{err})
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusNotFound { // the dashboard has the same certificate
		return shows, 0, fmt.Errorf("ask %s: this is not the port of understudy's API", address)
	}
	// Every response has a Date header, in whole seconds.
	shows, err = http.ParseTime(resp.Header.Get("Date"))
	if err != nil {
		return shows, 0, fmt.Errorf("read the clock of %s: %w", address, err)
	}
	return shows.Add(time.Second / 2), time.Since(began), nil
}

func (c *Client) call(ctx context.Context, method string, n cluster.Node, path string, in, out any) error {
	host := hostPort(n.Address, n.Ports.API)
	who := n.Name + " (" + host + ")"
	if n.Kind == cluster.Witness {
		if !slices.Contains(witnessPaths, path) {
			return fmt.Errorf("%s is a witness, which has no database and no files", n.Name)
		}
		// Its certificate has no address. Its connections are pooled under its name, so a request
		// for a manager never uses one of them.
		host = hostPort(n.Name, n.Ports.API)
	}
	return c.do(expect(ctx, n), method, "https://"+host+"/api/v1/"+path, who, in, out)
}

// witnessPaths are the only requests that go to a witness. No other data is sent to it or taken
// from it.
var witnessPaths = []string{"ping", "node", "minority-vote", "certificates", "certificates/renew", "certificates/trust", "gossip-key", "logs"}

// do sends in as JSON and decodes the response into out. A status other than 2xx becomes an *Error.
func (c *Client) do(ctx context.Context, method, url, who string, in, out any) error {
	var body bytes.Buffer
	if in != nil {
		if err := json.NewEncoder(&body).Encode(in); err != nil {
			return fmt.Errorf("ask %s: %w", who, err)
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, url, &body)
	if err != nil {
		return fmt.Errorf("ask %s: %w", who, err)
	}
	resp, err := c.send(req, who)
	if err != nil {
		return err
	}
	defer resp.Close()
	limit := answerLimit(req.URL.Path)
	text, err := io.ReadAll(io.LimitReader(resp, int64(limit)+1))
	if err != nil {
		return fmt.Errorf("ask %s: %w", who, err)
	}
	if len(text) > limit {
		return fmt.Errorf("ask %s: the answer is longer than %d MiB", who, limit>>20)
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(text, out); err != nil {
		return fmt.Errorf("ask %s: %w", who, err)
	}
	return nil
}

// open returns the body of a response of any length.
func (c *Client) open(ctx context.Context, url, who string) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, fmt.Errorf("ask %s: %w", who, err)
	}
	return c.send(req, who)
}

// shortError cleans and cuts an error's text. That of a handshake can quote an impostor's whole
// certificate.
type shortError struct{ error }

func (e shortError) Error() string {
	return logs.Cut(cluster.OneLine(e.error.Error()), 2*logs.Short) // a URL comes first
}

func (e shortError) Unwrap() error { return e.error }

// send returns the body of a 2xx response. Any other status becomes an *Error.
func (c *Client) send(req *http.Request, who string) (io.ReadCloser, error) {
	resp, err := c.roundTrip(req)
	if err != nil {
		return nil, fmt.Errorf("ask %s: %w", who, shortError{err})
	}
	switched := resp.StatusCode == http.StatusSwitchingProtocols
	if switched && req.Header.Get("Upgrade") == "" { // no context would end a read of this body
		resp.Body.Close()
		return nil, fmt.Errorf("ask %s: it has switched to another protocol", who)
	}
	if resp.StatusCode/100 == 2 || switched {
		return resp.Body, nil
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxBody))
	if err != nil {
		return nil, fmt.Errorf("ask %s: %w", who, err)
	}
	e := &Error{Status: resp.StatusCode}
	if err := json.Unmarshal(text, e); err != nil || e.Message == "" {
		return nil, fmt.Errorf("ask %s: HTTP %d %s", who, resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	lines := strings.Split(e.Message, "\n") // it is printed on an operator's terminal
	for i, line := range lines {
		lines[i] = cluster.OneLine(line)
	}
	separator := "\n"
	if kind := expected(req.Context()).Kind; kind == cluster.Runner || kind == cluster.Witness {
		separator = "; " // a line of its own could pass for ours
	}
	e.Message = strings.Join(lines, separator)
	return nil, fmt.Errorf("%s: %w", who, e)
}
