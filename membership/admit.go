package membership

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// Admitter admits new members. It runs on every manager.
type Admitter struct {
	Kind     cluster.Kind // of this node
	Cluster  cluster.Info // from this host's record
	Address  netip.Addr   // the cluster's stable address, or zero
	Certs    certs.Dir
	Registry *registry.Client
	Report   ReportFunc
	Version  string
	Log      *slog.Logger
}

// Admit checks the token and the joining node, signs its certificate and makes it a member. The
// same node may ask again with the same token. Admit retries, because Consul's leader often changes
// just after another node has joined.
func (a Admitter) Admit(ctx context.Context, r api.JoinRequest) (reply api.JoinReply, err error) {
	err = registry.Retry(ctx, func() error {
		reply, err = a.admit(ctx, r)
		return err
	})
	return reply, err
}

func (a Admitter) admit(ctx context.Context, r api.JoinRequest) (api.JoinReply, error) {
	if !a.Kind.HasDatabase() {
		return api.JoinReply{}, api.Errorf(http.StatusConflict, api.CodeForbidden, "%v", certs.ErrNotManager)
	}
	// This endpoint is open to anyone. Read and reveal nothing before the secret is verified.
	if !certs.IsTokenID(r.TokenID) {
		return api.JoinReply{}, tokenError(registry.ErrTokenUnknown)
	}
	matches := func(hash string) bool { return certs.SecretMatches(hash, r.Secret) }
	if err := a.Registry.Tokens.CheckSecret(ctx, r.TokenID, matches); err != nil {
		return api.JoinReply{}, tokenError(err)
	}
	key, err := certs.RequestKey(r.CSR)
	if err != nil {
		return api.JoinReply{}, api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	seal, err := Seal(a.Certs, r.TokenID, r.Secret, r.Node.Kind)
	if err != nil {
		return api.JoinReply{}, err
	}
	use := registry.TokenUse{Node: r.Node.Name, Kind: r.Node.Kind, Key: key, Seal: seal}
	if err := a.Registry.Tokens.Check(ctx, r.TokenID, matches, use, time.Now()); err != nil {
		return api.JoinReply{}, tokenError(err)
	}
	servers, err := a.Registry.Raft.Addresses(ctx)
	if err != nil {
		return api.JoinReply{}, err
	}
	view, err := a.Registry.Store.View(ctx)
	if err != nil {
		return api.JoinReply{}, err
	}
	if err := node.CheckSameCluster(node.Record{Info: a.Cluster}, view); err != nil { // the joining host trusts the reply
		return api.JoinReply{}, err
	}
	if err := a.validate(view, r.Node); err != nil {
		return api.JoinReply{}, err
	}
	if _, isRepeated := view.Nodes[r.Node.Name]; !isRepeated {
		if err := cmp.Or(checkStrays(view, servers, r.Node), CheckStandbys(ctx, view, r.Node.Kind, a.Report)); err != nil {
			return api.JoinReply{}, api.Errorf(http.StatusConflict, api.CodeFailed, "%v", err)
		}
	}
	admission, err := a.admission(r)
	if err != nil {
		return api.JoinReply{}, err
	}
	if err := admission.Tokens.Use(ctx, r.TokenID, matches, use, time.Now()); errors.Is(err, registry.ErrNameTaken) {
		return api.JoinReply{}, nameTaken(r.Node.Name)
	} else if err != nil {
		return api.JoinReply{}, tokenError(err)
	}
	reply, err := a.sign(view, r)
	if err != nil {
		return api.JoinReply{}, err
	}
	r.Node.Key = key
	if err := a.add(ctx, admission, view, r.Node); err != nil {
		return api.JoinReply{}, err
	}
	if err := admission.ACL.Grant(ctx, r.Node, secretsOf(r)); err != nil {
		return api.JoinReply{}, err
	}
	a.Log.Info("admitted", "newcomer", r.Node.Name, "address", r.Node.Address, "kind", string(r.Node.Kind))
	return reply, nil
}

// checkStrays refuses a new voter while a removed node has a vote. With both, the loss of one more
// host would cost the quorum. A server at the same address replaces the stray one.
func checkStrays(view cluster.View, servers []string, n cluster.Node) error {
	for _, address := range view.StrayServers(servers) {
		if n.Kind.Votes() && address != n.Address {
			return fmt.Errorf("Consul still counts the vote of a removed node at %s. %s Then join again", address, cluster.StrayRemedy(address))
		}
	}
	return nil
}

// add makes the node a member. A repeated join keeps the record of the first one, so that a used
// token cannot undo what an operator has changed since.
func (a Admitter) add(ctx context.Context, admission *registry.Client, view cluster.View, n cluster.Node) error {
	if m, ok := view.Nodes[n.Name]; ok {
		if m.Key != n.Key || m.Ports != n.Ports {
			return api.Errorf(http.StatusConflict, api.CodeNameTaken,
				"%s is already a member, with another key or other ports; "+
					"remove it with 'understudy cluster nodes remove', and join with a new token", n.Name)
		}
		return nil
	}
	if err := admission.Store.AddNode(ctx, n); errors.Is(err, registry.ErrNameTaken) {
		return nameTaken(n.Name)
	} else if err != nil {
		return err
	}
	a.recordEvent(ctx, view, n)
	return nil
}

// admission returns a Consul client that may add members. No daemon has that right by itself.
// 'token create' creates a Consul token for it, whose secret derives from both the join token and
// the CA's key.
func (a Admitter) admission(r api.JoinRequest) (*registry.Client, error) {
	secret, err := AdmissionSecret(a.Certs, r.TokenID, r.Secret)
	if err != nil {
		return nil, err
	}
	return a.Registry.As(secret)
}

// AdmissionSecret derives the secret of the Consul token that belongs to a join token.
func AdmissionSecret(d certs.Dir, id, secret string) (string, error) {
	raw, err := d.Derive("admission " + id + " " + secret)
	return registry.SecretOf(raw), err
}

// Seal binds a join token to a kind of member, with the CA's key. A witness can write tokens into
// Consul and knows the secret of its own, so a stored token proves nothing without its seal.
func Seal(d certs.Dir, id, secret string, kind cluster.Kind) (string, error) {
	raw, err := d.Derive("seal " + id + " " + secret + " " + string(kind))
	return hex.EncodeToString(raw[:]), err
}

func secretsOf(r api.JoinRequest) registry.Secrets {
	secrets := registry.Secrets{}
	for holder, secret := range r.Secrets {
		secrets[registry.Holder(holder)] = secret
	}
	return secrets
}

// recordEvent records the admission. The node is a member even if this fails.
func (a Admitter) recordEvent(ctx context.Context, view cluster.View, n cluster.Node) {
	_, err := a.Registry.Events.Append(ctx, cluster.Event{
		At: time.Now(), Node: n.Name, Epoch: view.Elected.Epoch, Kind: cluster.EventJoined,
		Message: n.Name + " (" + n.Address + ") joined as a " + string(n.Kind),
	})
	if err != nil {
		a.Log.Warn("cannot record event", "kind", cluster.EventJoined, "error", err)
	}
}

// maxOptionsSize keeps a newcomer from bloating its record, which every daemon reads all the time.
const maxOptionsSize = 4096

// validate rejects a node that is invalid or incompatible with the current members.
func (a Admitter) validate(view cluster.View, n cluster.Node) error {
	if err := cmp.Or(cluster.CheckName(n.Name), cluster.CheckAddress(n.Address)); err != nil {
		return api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	if err := checkNotStable(n, a.Address); err != nil {
		return err
	}
	if err := n.Kind.Check(); err != nil {
		return api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	if size := len(fmt.Sprint(n.Options)); size > maxOptionsSize {
		return api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "the options have %d bytes; at most %d are allowed", size, maxOptionsSize)
	}
	if err := cluster.CheckOptions(n.Options, true); err != nil {
		return api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	if n.Version != a.Version {
		return api.Errorf(http.StatusConflict, api.CodeIncompatible,
			"the cluster runs understudy %s, this host %s; install the same version", a.Version, n.Version)
	}
	active := view.Nodes[view.Elected.Node]
	if n.Kind == cluster.Manager && n.PostgresVer != active.PostgresVer {
		return api.Errorf(http.StatusConflict, api.CodeIncompatible,
			"the cluster runs PostgreSQL %d, this host %d; install the same major version", active.PostgresVer, n.PostgresVer)
	}
	for _, m := range view.Nodes {
		if m.Name != n.Name && net.ParseIP(m.Address).Equal(net.ParseIP(n.Address)) {
			return api.Errorf(http.StatusConflict, api.CodeNameTaken, "the address %s is in use by the member %s; "+
				"if this host was that member or replaces it, first run 'understudy cluster nodes remove %[2]s' on a manager", n.Address, m.Name)
		}
		if strings.Contains(m.Address, ":") != strings.Contains(n.Address, ":") {
			return api.Errorf(http.StatusConflict, api.CodeIncompatible,
				"this host has the address %s, and the member %s has %s; use IPv4 for all members, or IPv6 for all", n.Address, m.Name, m.Address)
		}
		if m.Name == n.Name && m.Address != n.Address {
			return nameTaken(n.Name)
		}
	}
	return nil
}

// checkNotStable rejects a node at the cluster's stable address. Clients would take its certificate
// for that of the database.
func checkNotStable(n cluster.Node, stable netip.Addr) error {
	if stable.IsValid() && net.ParseIP(n.Address).Equal(stable.AsSlice()) {
		return api.Errorf(http.StatusConflict, api.CodeNameTaken, "%s is the cluster's stable address; join with the host's own address", n.Address)
	}
	return nil
}

func nameTaken(name string) error {
	return api.Errorf(http.StatusConflict, api.CodeNameTaken, "the name %s is in use by another member; give another with --cluster-node-name. "+
		"If this host was that member or replaces it, first run 'understudy cluster nodes remove %[1]s' on a manager", name)
}

// sign signs the certificate and builds the reply. Only a manager gets the CA's key.
func (a Admitter) sign(view cluster.View, r api.JoinRequest) (reply api.JoinReply, err error) {
	if reply.Certificate, err = a.Certs.Sign(r.CSR, r.Node.Name, r.Node.Address, r.Node.Kind); err != nil {
		return reply, api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	if reply.CA, err = a.Certs.CA(); err != nil {
		return reply, err
	}
	if reply.GossipKey, err = a.Certs.GossipKey(); err != nil {
		return reply, err
	}
	if r.Node.Kind == cluster.Manager {
		if reply.CAKey, err = a.Certs.CAKey(); err != nil {
			return reply, err
		}
	}
	reply.Info, reply.Active = *view.Info, view.Leader.Node
	for _, m := range view.Nodes {
		if m.Name != r.Node.Name {
			reply.Members = append(reply.Members, m)
		}
	}
	return reply, nil
}

// tokenError turns the rejection of a token into an API error.
func tokenError(err error) error {
	for _, known := range []error{registry.ErrTokenUnknown, registry.ErrTokenExpired, registry.ErrTokenUsed, registry.ErrTokenOther} {
		if errors.Is(err, known) {
			return api.Errorf(http.StatusForbidden, api.CodeToken, "%v; run 'understudy cluster token create' on a manager to get a new one", err)
		}
	}
	if errors.Is(err, registry.ErrRefused) {
		return api.Errorf(http.StatusForbidden, api.CodeToken,
			"the join token is no longer valid: %v; if the host is already a member, remove it with 'understudy cluster nodes remove', "+
				"then get a new token with 'understudy cluster token create'", err)
	}
	return err
}
