package api

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Admitter admits new members.
type Admitter interface {
	// Admit checks the token, registers the node and signs its certificate.
	// Errors are *Error.
	Admit(ctx context.Context, r JoinRequest) (JoinReply, error)
}

// Voter takes part in elections.
type Voter interface {
	// Detach answers an election. by is the node that holds it.
	Detach(ctx context.Context, by string, epoch cluster.Epoch, seen uint64) (election.Answer, error)
	// OfferWAL lets another node, to, catch up from this node's WAL. This node must have promised
	// the epoch.
	OfferWAL(ctx context.Context, to string, epoch cluster.Epoch) (cluster.WALOffer, error)
	ConfirmActive(ctx context.Context, active string, epoch cluster.Epoch) (renewed bool, err error)
	// MinorityVote answers a minority election in this node's partition.
	MinorityVote(ctx context.Context) (election.Answer, error)
	// Claim handles the claim of a node that served a minority partition. An *Error with
	// CodeClaimRefused is final.
	Claim(ctx context.Context, a election.Answer) error
	LastWrite(ctx context.Context, after wal.LSN) (election.LastWrite, error)
}

// Backend is what the API serves.
type Backend struct {
	Node  Node
	Voter Voter
	Admit Admitter
	View  func() cluster.View // from memory
	// Verdict returns consul-watcher's report. It may be nil.
	Verdict func() cluster.VerdictReport
	// HasLeft reports whether this node was removed, has stopped and has left Consul. It may be nil.
	HasLeft func() bool
	// Divergences are the exports on this node.
	Divergences Divergences
	// Files forwards to the FilesHandler of file-sync.
	Files http.Handler
	// NewerConfig returns this node's snapshots that are newer than the given revisions.
	NewerConfig func(ctx context.Context, have map[string]cluster.ConfigRevision) ([]cluster.ConfigSnapshot, error)
	// Drill creates or drops the database objects of a drill on the active node.
	Drill func(ctx context.Context, open bool) error
	// Logs returns the lines that this node's daemons have logged in a span of time.
	Logs func(since, until time.Time) ([]string, error)
	// RestartPostgres restarts the server of a standby.
	RestartPostgres func(ctx context.Context) error
	// Backups serves the backups and drills of standbys.
	Backups Backups
	// Jobs forwards to the JobsHandler of job-runner.
	Jobs http.Handler
	// Lease returns this node's lease.
	Lease func() cluster.Lease
	// Certificates manages this node's certificates.
	Certificates Certificates
	// Caller returns the node of a connection's verified certificate. Without one, Name is empty.
	Caller func(*tls.ConnectionState) cluster.Node
	// HasUntrustedCA reports whether this node no longer trusts a connection's CA. It may be nil.
	HasUntrustedCA func(*tls.ConnectionState) bool
}

const (
	maxBody  = 1 << 20
	joinPath = "/api/v1/join"
)

// Handler serves the API. Every call requires a member's certificate, except join and run.
func Handler(b Backend) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST "+joinPath, func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in JoinRequest) (any, error) { return b.Admit.Admit(ctx, in) })
	})
	mux.Handle("GET /api/v1/ping", b.members(func(w http.ResponseWriter, r *http.Request) {
		var out PingReply
		if b.Verdict != nil {
			v := b.Verdict()
			out = PingReply{Reached: v.Reached, UnusableLeader: v.UnusableLeader}
		}
		reply(w, http.StatusOK, out)
	}))
	mux.Handle("GET /api/v1/node", b.members(b.serveReport))
	mux.Handle("POST /api/v1/detach", b.managers(func(w http.ResponseWriter, r *http.Request) {
		by := b.Caller(r.TLS).Name
		answer(w, r, func(ctx context.Context, in DetachRequest) (any, error) {
			return b.Voter.Detach(ctx, by, in.Epoch, in.Seen)
		})
	}))
	mux.Handle("POST /api/v1/offer-wal", b.managers(func(w http.ResponseWriter, r *http.Request) {
		to := b.Caller(r.TLS).Name
		answer(w, r, func(ctx context.Context, in OfferWALRequest) (any, error) { return b.Voter.OfferWAL(ctx, to, in.Epoch) })
	}))
	mux.Handle("POST /api/v1/confirm-active", b.managers(func(w http.ResponseWriter, r *http.Request) {
		active := b.Caller(r.TLS).Name
		answer(w, r, func(ctx context.Context, in ConfirmRequest) (any, error) {
			renewed, err := b.Voter.ConfirmActive(ctx, active, in.Epoch)
			return ConfirmReply{renewed}, err
		})
	}))
	mux.Handle("POST /api/v1/minority-vote", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, _ struct{}) (any, error) { return b.Voter.MinorityVote(ctx) })
	}))
	mux.Handle("POST /api/v1/claim", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in election.Answer) (any, error) {
			in.Node = b.Caller(r.TLS).Name
			return struct{}{}, b.Voter.Claim(ctx, in)
		})
	}))
	mux.Handle("POST /api/v1/force", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, _ struct{}) (any, error) { return struct{}{}, b.Node.Force(ctx) })
	}))
	mux.Handle("POST /api/v1/last-write", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in LastWriteRequest) (any, error) { return b.Voter.LastWrite(ctx, in.After) })
	}))
	mux.Handle("POST /api/v1/set-active", b.members(b.activeOnly(func(w http.ResponseWriter, r *http.Request) {
		by := b.Caller(r.TLS)
		answer(w, r, func(ctx context.Context, in SetActiveRequest) (any, error) {
			if in.SkipFiles && by.Kind != cluster.Manager {
				return nil, Errorf(http.StatusForbidden, CodeForbidden, "%s is a %s; only a manager may skip the wait for files", by.Name, by.Kind)
			}
			if in.Check {
				return struct{}{}, b.Node.MayHandOver(ctx, in.Node)
			}
			why := fmt.Sprintf("%.200s, on %s", cmp.Or(cluster.OneLine(in.Why), "asked for by an operator"), by.Name) // it becomes an event
			return struct{}{}, b.Node.HandOver(ctx, in.Node, why, in.SkipFiles)
		})
	})))
	mux.Handle("POST /api/v1/drill", b.managers(b.activeOnly(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in DrillRequest) (any, error) { return struct{}{}, b.Drill(ctx, in.Open) })
	})))
	mux.Handle("POST /api/v1/files/wait", b.members(b.waitFiles))
	mux.Handle("POST /api/v1/files/", b.managers(func(w http.ResponseWriter, r *http.Request) { b.Files.ServeHTTP(w, r) }))
	mux.Handle("POST /api/v1/config", b.managersAndRunners(b.config))
	mux.Handle("POST /api/v1/logs", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(_ context.Context, in LogsRequest) (any, error) { return b.Logs(in.Since, in.Until) })
	}))
	mux.Handle("POST /api/v1/restart-postgres", b.managers(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, _ struct{}) (any, error) { return struct{}{}, b.RestartPostgres(ctx) })
	}))
	b.backups(mux)
	b.jobs(mux)
	b.divergences(mux)
	b.certificates(mux)
	mux.HandleFunc("/", notFound)
	return mux
}

// serveReport takes the members from the view that decides who may call.
func (b Backend) serveReport(w http.ResponseWriter, r *http.Request) {
	report := b.Node.Report(r.Context())
	report.Members = slices.Sorted(maps.Keys(b.View().Nodes))
	reply(w, http.StatusOK, report)
}

// PingReply is the reply to GET /api/v1/ping.
type PingReply struct {
	Reached []string `json:"reached,omitempty"` // the voters that answer this node; empty: unknown

	UnusableLeader string `json:"unusable_leader,omitempty"` // see cluster.VerdictReport
}

// DetachRequest is the body of POST /api/v1/detach; the reply is an
// election.Answer.
type DetachRequest struct {
	Epoch cluster.Epoch `json:"epoch"`
	Seen  uint64        `json:"seen"` // index at which the leader key was free
}

// OfferWALRequest is the body of POST /api/v1/offer-wal. The caller could become active in the
// epoch after a WAL catch-up. The reply is a cluster.WALOffer.
type OfferWALRequest struct {
	Epoch cluster.Epoch `json:"epoch"`
}

// ConfirmRequest is the body of POST /api/v1/confirm-active. The caller is active in the epoch and
// cannot reach Consul.
type ConfirmRequest struct {
	Epoch cluster.Epoch `json:"epoch"`
}

// ConfirmReply is a failsafe confirmation. It reports whether the node also renewed the caller's
// session in Consul.
type ConfirmReply struct {
	Renewed bool `json:"renewed"`
}

// LastWriteRequest is the body of POST /api/v1/last-write; the reply is an election.LastWrite.
type LastWriteRequest struct {
	After wal.LSN `json:"after"`
}

// SetActiveRequest is the body of POST /api/v1/set-active.
type SetActiveRequest struct {
	Node  string `json:"node"`            // empty: the best standby
	Check bool   `json:"check,omitempty"` // only check that the hand-over would be accepted
	Why   string `json:"why,omitempty"`   // for the event; empty: an operator asked

	SkipFiles bool `json:"skip_files,omitempty"` // do not wait until the successor has every file
}

// DrillRequest is the body of POST /api/v1/drill.
type DrillRequest struct {
	Open bool `json:"open"` // false: drop the objects
}

// answer decodes a body, calls do and encodes what it returns.
func answer[In any](w http.ResponseWriter, r *http.Request, do func(context.Context, In) (any, error)) {
	var in In
	var out any
	err := decode(http.MaxBytesReader(w, r.Body, maxBody), &in)
	if err == nil {
		out, err = do(r.Context(), in)
	}
	var known *Error
	switch {
	case errors.As(err, &known):
		fail(w, known)
	case err != nil:
		fail(w, Errorf(http.StatusConflict, CodeFailed, "%v", err))
	default:
		reply(w, http.StatusOK, out)
	}
}

// decode reads a body that holds exactly one JSON value. Errors are *Error.
func decode(body io.Reader, in any) error {
	dec := json.NewDecoder(body)
	dec.DisallowUnknownFields()
	err := dec.Decode(in)
	if err == nil {
		if _, err = dec.Token(); errors.Is(err, io.EOF) {
			return nil
		}
		err = cmp.Or(err, errors.New("it has more than one value"))
	}
	if refused, ok := errors.AsType[*Error](err); ok {
		return refused
	}
	return Errorf(http.StatusBadRequest, CodeBadRequest, "the body cannot be read: %v", err)
}
