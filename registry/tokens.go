package registry

import (
	"bytes"
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
)

// Tokens stores join tokens and records their use.
type Tokens struct {
	*conn
	acl *ACL
}

// Token is a join token, which admits one node once. Only the hash of its secret is stored.
type Token struct {
	ID         string       `json:"id"`
	SecretHash string       `json:"secret_hash"`
	Node       string       `json:"node,omitempty"` // if set, the only node it admits
	Kind       cluster.Kind `json:"kind,omitempty"` // if set, the only kind it admits
	Seal       string       `json:"seal,omitempty"` // proves that a manager made it for this kind
	Created    time.Time    `json:"created"`
	Expires    time.Time    `json:"expires"`
	Used       *TokenUse    `json:"used,omitempty"`
}

// TokenUse identifies the node that uses a token.
type TokenUse struct {
	Node string       `json:"node"`
	Kind cluster.Kind `json:"kind"`
	Key  string       `json:"key"` // SHA-256 of the joining node's public key, hex
	At   time.Time    `json:"at"`
	Seal string       `json:"-"` // what Token.Seal must be for this kind
}

// Errors of join tokens.
var (
	// ErrTokenUnknown means that the token does not exist, or the secret is wrong.
	ErrTokenUnknown = errors.New("unknown join token")
	// ErrTokenExpired means that the token expired before it was used.
	ErrTokenExpired = errors.New("join token has expired")
	// ErrTokenUsed means that another node or key has used the token.
	ErrTokenUsed = errors.New("join token is used up")
	// ErrTokenOther means that the token is restricted to another node or kind.
	ErrTokenOther = errors.New("join token is for another node or kind")
)

const (
	prefixTokens = "understudy-tokens/"

	// keepTokens is how long a token is still listed after it has expired.
	keepTokens = 24 * time.Hour
)

// Create stores a new token, and deletes tokens that expired more than a day ago. It is
// idempotent for the same token.
func (c *Tokens) Create(ctx context.Context, t Token) error {
	old, err := c.List(ctx)
	if err != nil {
		return err
	}
	for _, o := range old {
		if o.Expires.Add(keepTokens).Before(t.Created) {
			if err := c.Revoke(ctx, o.ID); err != nil && !errors.Is(err, ErrTokenUnknown) {
				return err
			}
		}
	}
	ok, err := c.cas(ctx, prefixTokens+t.ID, encode(t), 0)
	if err != nil || ok {
		return err
	}
	there, err := c.get(ctx, prefixTokens+t.ID)
	if err == nil && (there == nil || !bytes.Equal(there.Value, encode(t))) {
		err = fmt.Errorf("create token %s: the id is in use", t.ID)
	}
	return err
}

// List returns all tokens, oldest first.
func (c *Tokens) List(ctx context.Context) ([]Token, error) {
	pairs, err := c.list(ctx, prefixTokens)
	if err != nil {
		return nil, err
	}
	var tokens []Token
	for _, p := range pairs {
		var t Token
		if err := decode(p, &t); err != nil {
			return nil, err
		}
		tokens = append(tokens, t)
	}
	slices.SortStableFunc(tokens, func(a, b Token) int { return a.Created.Compare(b.Created) })
	return tokens, nil
}

// Revoke deletes a join token and its admission token. The error wraps ErrTokenUnknown if the
// token does not exist.
func (c *Tokens) Revoke(ctx context.Context, id string) error {
	pair, err := c.get(ctx, prefixTokens+id)
	if err != nil {
		return err
	}
	if pair == nil {
		return fmt.Errorf("revoke token %s: %w", id, ErrTokenUnknown)
	}
	if err := c.acl.revokeAdmission(ctx, id); err != nil {
		return err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if _, err := c.api.KV().Delete(prefixTokens+id, writing(ctx)); err != nil {
		return failed("revoke token "+id, err)
	}
	return nil
}

// Use uses up a token for one node. Only one of several concurrent callers succeeds, and only
// if no member has its name. The same node with the same key can use the token again, even after it
// expires, to resume an interrupted join. matches compares the secret with the stored hash.
//
// The error wraps ErrTokenUnknown, ErrTokenOther, ErrTokenUsed, ErrTokenExpired or ErrNameTaken.
func (c *Tokens) Use(ctx context.Context, id string, matches func(hash string) bool, by TokenUse, now time.Time) error {
	doing := "use token " + id
	for range casAttempts {
		old, t, err := c.readUsableToken(ctx, id, matches, by, now)
		if err != nil || t.Used != nil {
			return err
		}
		t.Used = &TokenUse{Node: by.Node, Kind: by.Kind, Key: by.Key, At: now}
		err = c.transact(ctx, doing,
			&api.KVTxnOp{Verb: api.KVCheckNotExists, Key: keyNodes + by.Node},
			&api.KVTxnOp{Verb: api.KVCAS, Key: prefixTokens + id, Value: encode(t), Index: old.ModifyIndex})
		op, _, refused := refusal(err)
		switch {
		case !refused:
			return err
		case op == 0:
			return fmt.Errorf("%s for %s: %w", doing, by.Node, ErrNameTaken)
		}
	}
	return fmt.Errorf("%s: %w", doing, ErrConflict)
}

// Check is a dry run of Use. It returns the same errors, except for ErrNameTaken.
func (c *Tokens) Check(ctx context.Context, id string, matches func(hash string) bool, by TokenUse, now time.Time) error {
	_, _, err := c.readUsableToken(ctx, id, matches, by, now)
	return err
}

// CheckSecret returns an error that wraps ErrTokenUnknown unless the token exists and its secret
// matches. The token may be expired or used.
func (c *Tokens) CheckSecret(ctx context.Context, id string, matches func(hash string) bool) error {
	_, _, err := c.readToken(ctx, id, matches)
	return err
}

// readUsableToken reads a token and checks that it admits the node.
func (c *Tokens) readUsableToken(ctx context.Context, id string, matches func(hash string) bool, by TokenUse, now time.Time) (*api.KVPair, Token, error) {
	pair, t, err := c.readToken(ctx, id, matches)
	if err != nil {
		return nil, t, err
	}
	return pair, t, t.admits(by, now)
}

// readToken reads a token whose secret matches.
func (c *Tokens) readToken(ctx context.Context, id string, matches func(hash string) bool) (*api.KVPair, Token, error) {
	var t Token
	pair, err := c.get(ctx, prefixTokens+id)
	if err != nil {
		return nil, t, err
	}
	unknown := fmt.Errorf("use token %s: %w", id, ErrTokenUnknown)
	if pair == nil {
		return nil, t, unknown
	}
	if err := decode(pair, &t); err != nil {
		return nil, t, err
	}
	if !matches(t.SecretHash) {
		return nil, t, unknown
	}
	return pair, t, nil
}

// admits checks that the token admits the node now. The caller has checked the secret.
func (t Token) admits(by TokenUse, now time.Time) error {
	again := t.Used != nil && t.Used.Node == by.Node && t.Used.Kind == by.Kind && t.Used.Key == by.Key
	switch {
	case t.Node != "" && t.Node != by.Node:
		return fmt.Errorf("use token %s: %w: node %s", t.ID, ErrTokenOther, t.Node)
	case t.Kind != "" && t.Kind != by.Kind:
		return fmt.Errorf("use token %s: %w: kind %s", t.ID, ErrTokenOther, t.Kind)
	case subtle.ConstantTimeCompare([]byte(t.Seal), []byte(by.Seal)) != 1:
		return fmt.Errorf("use token %s: %w: it was not made with this cluster's CA for a %s", t.ID, ErrTokenUnknown, by.Kind)
	case again:
		return nil
	case t.Used != nil:
		return fmt.Errorf("use token %s: %w by node %s", t.ID, ErrTokenUsed, t.Used.Node)
	case !now.Before(t.Expires):
		return fmt.Errorf("use token %s: %w at %s", t.ID, ErrTokenExpired, t.Expires.UTC().Format(time.RFC3339))
	}
	return nil
}

// revokeUsedBy keeps a removed node from rejoining with its old token.
func (c *Tokens) revokeUsedBy(ctx context.Context, node string) error {
	tokens, err := c.List(ctx)
	if err != nil {
		return err
	}
	for _, t := range tokens {
		if t.Used == nil || t.Used.Node != node {
			continue
		}
		if err := c.Revoke(ctx, t.ID); err != nil && !errors.Is(err, ErrTokenUnknown) {
			return err
		}
	}
	return nil
}
