package registry

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

// Datacenter is the name of the Consul datacenter of every cluster. Server
// certificates must carry the DNS name server.understudy.consul.
const Datacenter = "understudy"

// Errors that callers can check with errors.Is.
var (
	// ErrUnavailable means that the agent returned a server error, usually because it reaches no
	// Consul leader. A write may or may not have been applied. See Retry.
	ErrUnavailable = errors.New("consul is unavailable")
	// ErrConflict means that a compare-and-set lost against concurrent writes too many times.
	ErrConflict = errors.New("too many concurrent changes")
	// ErrMalformed means that this version cannot decode a key's value.
	ErrMalformed = errors.New("malformed value in Consul")
)

// Config describes how to reach the local Consul agent.
type Config struct {
	Address string        // ip:port of the agent's HTTP API
	TLS     *tls.Config   // nil means plain HTTP
	Token   string        // secret of the ACL token; may be empty in tests
	Timeout time.Duration // upper limit for one request, except a check's post; defaults to 8 s
}

// Client talks to the local Consul agent, with one part for each concern. The parts are safe for
// concurrent use, and hold no lock while they wait for a response.
type Client struct {
	Store  *Store  // the cluster's shared state
	Lock   *Lock   // the leader lock and its sessions
	Events *Events // the cluster's history
	Tokens *Tokens // join tokens
	ACL    *ACL    // who may do what in Consul
	Checks *Checks // health checks
	Agent  *Agent  // the local agent and its DNS
	Gossip *Gossip // members and gossip keys
	Raft   *Raft   // Consul's servers

	Monitor *Monitor // alerts, past changes and users
	Backups *Backups // schedules, runs and the WAL archive

	conn *conn
}

// conn sends requests with one ACL token over persistent connections. All parts share it.
type conn struct {
	api     *api.Client
	conf    api.Config
	timeout time.Duration
}

// defaultTimeout exceeds the agent's rpc_hold_timeout, so that a missing leader is reported as such
// and not as a timeout.
const defaultTimeout = 8 * time.Second

// Open returns a client. It does not connect, so only the first call notices an agent that is down.
func Open(cfg Config) (*Client, error) {
	if _, _, err := net.SplitHostPort(cfg.Address); err != nil {
		return nil, fmt.Errorf("open Consul client: address %q: %w", cfg.Address, err)
	}
	scheme := "http"
	if cfg.TLS != nil {
		scheme = "https"
	}
	dialer := &net.Dialer{Timeout: 2 * time.Second, KeepAlive: 15 * time.Second}
	hc := &http.Client{Transport: serverErrors{&http.Transport{
		DialContext:         dialer.DialContext,
		TLSClientConfig:     cfg.TLS,
		DisableCompression:  true, // the agent is on this host
		TLSHandshakeTimeout: 5 * time.Second,
		MaxIdleConns:        16,
		MaxIdleConnsPerHost: 16,
		IdleConnTimeout:     5 * time.Minute,
	}}}
	conf := api.Config{Address: cfg.Address, Scheme: scheme, Datacenter: Datacenter, Token: cfg.Token, HttpClient: hc}
	if cfg.Timeout <= 0 {
		cfg.Timeout = defaultTimeout
	}
	return newClient(conf, cfg.Timeout)
}

// As returns a client that uses another token and shares c's connections.
func (c *Client) As(secret string) (*Client, error) {
	conf := c.conn.conf
	conf.Token = secret
	return newClient(conf, c.conn.timeout)
}

func newClient(conf api.Config, timeout time.Duration) (*Client, error) {
	a, err := api.NewClient(&conf)
	if err != nil {
		return nil, fmt.Errorf("open Consul client: %w", err)
	}
	c := &conn{api: a, conf: conf, timeout: timeout}
	acl := &ACL{c}
	tokens := &Tokens{c, acl}
	return &Client{Store: &Store{c, tokens}, Lock: &Lock{c}, Events: &Events{c}, Tokens: tokens, ACL: acl,
		Checks: &Checks{c}, Agent: &Agent{c}, Gossip: &Gossip{c}, Raft: &Raft{conn: c}, Monitor: &Monitor{c}, Backups: &Backups{c}, conn: c}, nil
}

// Close closes the idle connections. Calls in progress continue.
func (c *Client) Close() { c.conn.conf.HttpClient.CloseIdleConnections() }

// withTimeout applies the timeout for one request.
func (c *conn) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, c.timeout)
}

func consistent(ctx context.Context) *api.QueryOptions {
	return (&api.QueryOptions{RequireConsistent: true}).WithContext(ctx)
}

// stale lets a server answer from its own state, without Consul's leader.
func stale(ctx context.Context) *api.QueryOptions {
	return (&api.QueryOptions{AllowStale: true}).WithContext(ctx)
}

func reading(ctx context.Context) *api.QueryOptions { return (&api.QueryOptions{}).WithContext(ctx) }

func writing(ctx context.Context) *api.WriteOptions { return (&api.WriteOptions{}).WithContext(ctx) }

// failed wraps an error from Consul, adding ErrRefused or ErrUnavailable where they apply.
func failed(doing string, err error) error {
	var status api.StatusError
	if errors.As(err, &status) {
		switch {
		case strings.Contains(status.Body, "ACL not found"):
			return fmt.Errorf("%s: %w: this node's token is unknown; the node may have been removed, "+
				"or the other managers were reverted to old snapshots. Before you empty this host, "+
				"see \"Most voters were reverted\" in docs/guides/troubleshooting.md", doing, ErrRefused)
		case status.Code == http.StatusForbidden:
			return fmt.Errorf("%s: %w: %s", doing, ErrRefused, status.Body)
		case status.Code >= http.StatusInternalServerError:
			return fmt.Errorf("%s: %w: %s", doing, ErrUnavailable, status.Body)
		}
	}
	return fmt.Errorf("%s: %w", doing, err)
}

// serverErrors turns every server error into an api.StatusError. Consul's client does so for most
// calls, but drops the status code of a transaction and of a session's renewal.
type serverErrors struct{ *http.Transport }

// RoundTrip implements http.RoundTripper.
func (t serverErrors) RoundTrip(r *http.Request) (*http.Response, error) {
	answer, err := t.Transport.RoundTrip(r)
	if err != nil || answer.StatusCode < http.StatusInternalServerError {
		return answer, err
	}
	defer answer.Body.Close()
	text, _ := io.ReadAll(answer.Body) // the code alone is enough
	return nil, api.StatusError{Code: answer.StatusCode, Body: strings.TrimSpace(string(text))}
}

// isStatus reports whether Consul responded with this HTTP status.
func isStatus(err error, code int) bool {
	var status api.StatusError
	return errors.As(err, &status) && status.Code == code
}

// command sends the agent a request that has no body and no result.
func (c *conn) command(ctx context.Context, doing, path string) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if _, err := c.api.Raw().Write(path, nil, nil, writing(ctx)); err != nil {
		return failed(doing, err)
	}
	return nil
}

// get reads one key consistently. It returns nil if the key does not exist.
func (c *conn) get(ctx context.Context, key string) (*api.KVPair, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	pair, _, err := c.api.KV().Get(key, consistent(ctx))
	if err != nil {
		return nil, failed("read "+key, err)
	}
	return pair, nil
}

// list reads all keys below a prefix consistently.
func (c *conn) list(ctx context.Context, prefix string) (api.KVPairs, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	pairs, _, err := c.api.KV().List(prefix, consistent(ctx))
	if err != nil {
		return nil, failed("read "+prefix, err)
	}
	return pairs, nil
}

// transact runs ops in one transaction. If a condition fails, the error wraps txnRefused.
func (c *conn) transact(ctx context.Context, doing string, ops ...*api.KVTxnOp) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	var txn api.TxnOps
	for _, op := range ops {
		txn = append(txn, &api.TxnOp{KV: op})
	}
	ok, answer, _, err := c.api.Txn().Txn(txn, reading(ctx))
	if err != nil {
		return failed(doing, err)
	}
	if !ok {
		for _, e := range answer.Errors {
			if strings.Contains(e.What, "Permission denied") {
				return fmt.Errorf("%s: %w: %s", doing, ErrRefused, e.What)
			}
		}
		return fmt.Errorf("%s: %w", doing, txnRefused(answer.Errors))
	}
	return nil
}

// txnRefused is the error of a transaction that was rolled back because a condition failed.
type txnRefused api.TxnErrors

func (r txnRefused) Error() string {
	var what []string
	for _, e := range r {
		what = append(what, e.What)
	}
	return "refused: " + strings.Join(what, "; ")
}

// refusal returns the index of the first refused operation and Consul's message for it.
func refusal(err error) (op int, what string, ok bool) {
	var r txnRefused
	if !errors.As(err, &r) || len(r) == 0 {
		return 0, "", false
	}
	return r[0].OpIndex, r[0].What, true
}

func encode(v any) []byte {
	text, err := json.Marshal(v)
	if err != nil {
		// The values are plain structs of this module, which always encode.
		return nil
	}
	return text
}

func decode(pair *api.KVPair, into any) error {
	if err := json.Unmarshal(pair.Value, into); err != nil {
		return fmt.Errorf("%w: key %s: %w", ErrMalformed, pair.Key, err)
	}
	return nil
}

// modify updates a key by compare-and-set, and retries on conflicts. change gets the current pair,
// or nil, and returns the new value. An error from change aborts the update.
func (c *conn) modify(ctx context.Context, key string, change func(*api.KVPair) ([]byte, error)) error {
	for range casAttempts {
		old, err := c.get(ctx, key)
		if err != nil {
			return err
		}
		value, err := change(old)
		if err != nil {
			return err
		}
		var index uint64
		if old != nil {
			index = old.ModifyIndex
		}
		ok, err := c.cas(ctx, key, value, index)
		if err != nil || ok {
			return err
		}
	}
	return fmt.Errorf("write %s: %w", key, ErrConflict)
}

var errUnchanged = errors.New("unchanged")

// modifyJSON is modify for a decoded value, and returns the new value. It writes nothing if change
// leaves the value as it is. A missing key is the zero T.
func modifyJSON[T any](ctx context.Context, c *conn, key string, change func(*T) error) (value T, err error) {
	err = c.modify(ctx, key, func(old *api.KVPair) ([]byte, error) {
		var fresh T
		if old != nil {
			if err := decode(old, &fresh); err != nil {
				return nil, err
			}
		}
		before := encode(fresh)
		if err := change(&fresh); err != nil {
			return nil, err
		}
		if value = fresh; bytes.Equal(before, encode(value)) {
			return nil, errUnchanged
		}
		return encode(value), nil
	})
	if errors.Is(err, errUnchanged) {
		err = nil
	}
	return value, err
}

// casAttempts limits the retries of a compare-and-set. Each failure means that another writer won.
const casAttempts = 50

func (c *conn) cas(ctx context.Context, key string, value []byte, index uint64) (bool, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	ok, _, err := c.api.KV().CAS(&api.KVPair{Key: key, Value: value, ModifyIndex: index}, writing(ctx))
	if err != nil {
		return false, failed("write "+key, err)
	}
	return ok, nil
}
