// Package api implements a node's HTTP interfaces: the status port for load balancers, and the
// mutual TLS API for other nodes and operators.
package api

import (
	"context"
	"fmt"

	"github.com/understudy-ha/understudy/cluster"
)

// Error codes, in the field error_code of a response that is not 2xx.
const (
	CodeNotActive    = "not_active"           // the node is not the active one
	CodeNoActive     = "no_active_node"       // no node is the active one
	CodeRedirect     = "redirect"             // the answer is at Location
	CodeRemoved      = "removed_from_cluster" // the node, or the caller, was removed
	CodeHasLeft      = "has_left"             // the node was removed, and has stopped
	CodeIncompatible = "incompatible_version" // understudy or PostgreSQL differ
	CodeForbidden    = "forbidden"            // no certificate of a member
	CodeToken        = "bad_token"            // unknown, expired, used or bound to another
	CodeNameTaken    = "name_in_use"
	CodeBadRequest   = "bad_request"
	CodeNotFound     = "not_found"
	CodeClaimRefused = "database_kept" // the active node's database is kept
	CodeTimeout      = "timeout"
	CodeUndelivered  = "undelivered" // the request has had no effect
	CodeFailed       = "failed"
)

// Error is a response that is not 2xx.
type Error struct {
	Status  int    `json:"-"` // HTTP status
	Code    string `json:"error_code"`
	Message string `json:"message"`
}

func (e *Error) Error() string { return e.Message }

// Is makes a timeout on the other node look like one on this node. It also finds a removal.
func (e *Error) Is(target error) bool {
	return e.Code == CodeTimeout && target == context.DeadlineExceeded || e.Code == CodeRemoved && target == cluster.ErrRemoved
}

// Errorf returns an Error with a formatted message.
func Errorf(status int, code, format string, args ...any) *Error {
	return &Error{status, code, fmt.Sprintf(format, args...)}
}

// Status is the body of /status.
type Status struct {
	Status   string         `json:"status"` // active, standby, runner or witness
	Node     string         `json:"node"`
	Cluster  string         `json:"cluster"`
	Role     cluster.State  `json:"role"`
	Mode     cluster.Mode   `json:"mode"`              // majority or minority
	AtRisk   bool           `json:"at_risk,omitempty"` // has minority writes that may be lost
	Epoch    cluster.Epoch  `json:"epoch"`
	Paused   bool           `json:"paused,omitempty"`
	Services []cluster.Unit `json:"services"`
	Removed  bool           `json:"removed_from_cluster,omitempty"`
}

// JoinRequest asks to become a member. Only the token authenticates it.
type JoinRequest struct {
	TokenID string       `json:"token_id"`
	Secret  string       `json:"secret"`
	CSR     []byte       `json:"csr"` // PEM; the private key never leaves the node
	Node    cluster.Node `json:"node"`
	// Secrets holds the secrets of the new member's Consul tokens, by holder.
	Secrets map[string]string `json:"secrets"`
}

// JoinReply is everything that a new member needs.
type JoinReply struct {
	CA          []byte         `json:"ca"`          // PEM
	CAKey       []byte         `json:"ca_key"`      // PEM; managers only
	Certificate []byte         `json:"certificate"` // PEM, of the new member
	GossipKey   string         `json:"gossip_key"`
	Info        cluster.Info   `json:"info"`
	Members     []cluster.Node `json:"members"` // without the new one
	Active      string         `json:"active"`  // name of the active node
}
