package membership

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// CARotation replaces the cluster's CA without downtime, in four phases. All members trust both
// CAs; the new CA starts signing; each member gets a new certificate; all members drop the old CA.
// At every moment each member trusts the CA of every certificate in use.
type CARotation struct {
	Host  *node.Host // a manager
	Peers CAPeers
	View  func(context.Context) (cluster.View, error)
	Say   func(string)
}

// CAPeers calls the members, including this one.
type CAPeers interface {
	// Certificates returns a member's certificate and CAs; out is a *certs.Trusted.
	Certificates(ctx context.Context, n cluster.Node, out any) error
	Trust(ctx context.Context, n cluster.Node, cas, key []byte) error
	// Renew makes a member renew its certificate; out is a *certs.Info.
	Renew(ctx context.Context, n cluster.Node, out any) error
}

var _ CAPeers = (*api.Client)(nil)

// Run rotates the CA. After a failure, repeat it where the error says. It does not start
// while a member is unreachable. It ends with a key that it created itself, because a removed
// manager or a thief may hold the key of an interrupted rotation.
func (s CARotation) Run(ctx context.Context) error {
	if n := s.Host.Record.Node; n.Kind != cluster.Manager {
		return fmt.Errorf("%s is a %s and does not hold the CA's key; run the command on a manager", n.Name, n.Kind)
	}
	view, has, err := s.ask(ctx)
	if err != nil {
		return err
	}
	ca, err := s.Host.Certs.Succession(s.Host.Record.Info.ID)
	if err != nil {
		return err
	}
	both, next := slices.Concat(ca.Old, ca.New), slices.Concat(ca.New, ca.Old)
	if !ca.Begun { // every rotation begins on the same manager, which accepts only one at a time
		if err := s.checkNotBegun(view, has); err != nil {
			return err
		}
		first := view.Nodes[view.Managers()[0]]
		if err := s.trust(ctx, first, both, ca.Key); err != nil {
			return fmt.Errorf("%w; the members still trust each other; repeat the command on %s", err, first.Name)
		}
	}
	if err := s.all(ctx, "trusts both CAs", func(n cluster.Node) error { return s.trust(ctx, n, both, ca.Key) }); err != nil {
		return err
	}
	if err := s.all(ctx, "switches to the new CA", func(n cluster.Node) error { return s.trust(ctx, n, next, ca.Key) }); err != nil {
		return err
	}
	if err := s.all(ctx, "has a new certificate", func(n cluster.Node) error {
		var now certs.Info
		return s.Peers.Renew(ctx, n, &now)
	}); err != nil {
		return err
	}
	if err := s.end(ctx, ca, next); err != nil || !ca.Begun {
		return err
	}
	s.Say("The interrupted rotation is complete. Its key may be known to others, so another one follows.")
	return s.Run(ctx)
}

// checkNotBegun fails if a member trusts two CAs. Only a manager can continue such a rotation.
func (s CARotation) checkNotBegun(view cluster.View, has map[string]certs.Trusted) error {
	for _, name := range s.order(view) {
		switch {
		case len(has[name].CAs) < 2:
		case view.Nodes[name].Kind == cluster.Manager:
			return fmt.Errorf("another manager began a rotation of the CA, which %s knows of and this node does not; "+
				"repeat the command on %s", name, name)
		default:
			return fmt.Errorf("%s trusts a CA that this node does not know; %s", name, certs.SeeOtherCA)
		}
	}
	return nil
}

// end makes every member trust only the new CA. This node comes last, so that it can detect an
// interrupted attempt. A member that joined meanwhile may still have a certificate of the old CA,
// or trust both.
func (s CARotation) end(ctx context.Context, ca certs.Succession, next []byte) error {
	signer, err := certs.Fingerprint(ca.New)
	if err != nil {
		return err
	}
	for {
		view, has, err := s.ask(ctx)
		if err != nil {
			return err
		}
		var old, both []string
		for _, name := range slices.Backward(s.order(view)) {
			if has[name].Signer != signer {
				old = append(old, name)
			}
			if len(has[name].CAs) > 1 {
				both = append(both, name)
			}
		}
		switch {
		case len(old) > 0:
			err = s.inTurn(view, old, "has a new certificate", func(n cluster.Node) error {
				var now certs.Info
				if err := s.trust(ctx, n, next, ca.Key); err != nil {
					return err
				}
				return s.Peers.Renew(ctx, n, &now)
			})
		case len(both) > 0:
			err = s.inTurn(view, both, "trusts the new CA alone", func(n cluster.Node) error { return s.trust(ctx, n, ca.New, ca.Key) })
		default:
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// ask collects every member's certificates. It fails if a member does not answer.
func (s CARotation) ask(ctx context.Context) (view cluster.View, has map[string]certs.Trusted, err error) {
	if view, err = s.View(ctx); err != nil {
		return view, nil, err
	}
	has = map[string]certs.Trusted{}
	for _, name := range s.order(view) {
		var trusted certs.Trusted
		if err := s.Peers.Certificates(ctx, view.Nodes[name], &trusted); err != nil {
			return view, nil, fmt.Errorf("%s does not answer, and every member must learn of the new CA: bring it back, "+
				"or remove it with 'understudy cluster nodes remove %s', and repeat the command: %w", name, name, err)
		}
		has[name] = trusted
	}
	return view, has, nil
}

// all calls do for every member, also for one that is admitted meanwhile. That one has the CAs of a
// manager that may not have had its turn yet.
func (s CARotation) all(ctx context.Context, what string, do func(cluster.Node) error) error {
	var done []string
	for {
		view, err := s.View(ctx)
		if err != nil {
			return err
		}
		names := slices.DeleteFunc(s.order(view), func(name string) bool { return slices.Contains(done, name) })
		if len(names) == 0 {
			return nil
		}
		if err := s.inTurn(view, names, what, do); err != nil {
			return err
		}
		done = append(done, names...)
	}
}

func (s CARotation) inTurn(view cluster.View, names []string, what string, do func(cluster.Node) error) error {
	for _, name := range names {
		if err := do(view.Nodes[name]); err != nil {
			return fmt.Errorf("%w; the members still trust each other; repeat the command on %s", err, s.Host.Record.Node.Name)
		}
		s.Say(name + " " + what + ".")
	}
	return nil
}

// order lists the members for one step of a rotation: this node, the other managers, which sign for
// the rest, and then the rest.
func (s CARotation) order(view cluster.View) []string {
	names := slices.Sorted(maps.Keys(view.Nodes))
	rank := func(name string) int {
		switch {
		case name == s.Host.Record.Node.Name:
			return 0
		case view.Nodes[name].Kind == cluster.Manager:
			return 1
		}
		return 2
	}
	slices.SortStableFunc(names, func(a, b string) int { return rank(a) - rank(b) })
	return names
}

// trust sends the CAs to a member. Only managers get the CA's key.
func (s CARotation) trust(ctx context.Context, n cluster.Node, cas, key []byte) error {
	if n.Kind != cluster.Manager {
		key = nil
	}
	return s.Peers.Trust(ctx, n, cas, key)
}
