package cli

import (
	"context"
	"fmt"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/registry"
)

// recordRemoval records the removal as an event. A node that removed itself has left Consul, so
// only its tombstone records the removal.
func (m *member) recordRemoval(ctx context.Context, name string) error {
	if name == m.host.Record.Node.Name {
		return nil
	}
	return m.recordEvent(ctx, cluster.EventRemoved, name+" is no longer a member", nil)
}
func removeNode(c *urfave.Context, m *member, args []string) error {
	view, err := m.view(c.Context)
	if err != nil {
		return err
	}
	name := args[0]
	_, member := view.Nodes[name]
	if _, begun := view.Removed[name]; !member && !begun {
		servers, err := registry.RetryRead(c.Context, m.reg.Raft.Servers)
		if err != nil {
			return err
		}
		if name, err = strayName(servers, name); err != nil {
			return err
		}
		if _, begun := view.Removed[name]; !begun {
			return removeServer(c, m, name)
		}
	}
	if c.Bool("rotate-keys") && name == m.host.Record.Node.Name {
		return usagef("%s must not know the new keys; run the command on another manager", name)
	}
	ctx, cancel := withTimeout(c)
	defer cancel()
	r := membership.Removal{Registry: m.reg, Peers: m.peers, By: m.host.Record.Node.Name, Force: c.Bool("force"), Untrusted: c.Bool("rotate-keys")}
	m.warnOfUnmerged(c, view, name)
	for _, warning := range r.Warnings(ctx, view, name) {
		warnf(c, "%s", warning)
	}
	p := newProgress(c)
	if !c.Bool("skip-files") {
		r.WaitFiles = func(ctx context.Context, from cluster.Node, to ...string) error {
			return m.waitForSuccessor(ctx, p, from, cluster.FilesWait{Count: 1, Nodes: to})
		}
	}
	if err := r.Remove(ctx, view, name, p.Step); err != nil {
		return err
	}
	if err := m.recordRemoval(ctx, name); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s is no longer a member\n", name)
	if !c.Bool("rotate-keys") {
		if names := r.Unconfirmed(ctx, view, name); len(names) > 0 {
			warnf(c, "no confirmation of the removal from %s. A member that cannot read Consul still accepts %s. "+
				"See 'understudy cluster status'", strings.Join(names, ", "), name)
		}
		fmt.Fprintf(out(c), "The node deletes its keys when it learns of the removal, but a copy of them would still work.\n"+
			"If the host is lost or not trusted, run: understudy cluster nodes remove --rotate-keys %s\n", name)
		return nil
	}
	return m.rotateKeys(ctx, c, name)
}

// strayName returns the name of the server that has this name or address, and belongs to no member.
func strayName(servers []registry.Server, given string) (string, error) {
	for _, s := range servers {
		if !s.Member && (s.Node == given || s.Address == given) {
			return s.Node, nil
		}
	}
	return "", unknownNode(given)
}

// removeServer removes a Consul server that has neither a member nor a tombstone.
func removeServer(c *urfave.Context, m *member, name string) error {
	if c.Bool("rotate-keys") {
		return usagef("--rotate-keys needs the name of a member or of a removed node")
	}
	if err := registry.Retry(c.Context, func() error { return m.reg.Raft.RemovePeer(c.Context, name) }); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s is no longer one of Consul's servers\n", name)
	return nil
}

// rotateKeys replaces the cluster's keys that a removed node knew. The CA comes first: its key
// grants more access, and the removed node cannot delay its rotation by staying in gossip.
func (m *member) rotateKeys(ctx context.Context, c *urfave.Context, removed string) error {
	err := m.replaceCA(ctx, c)
	// Even after an error: a rotation needs all members, and DNS may be wrong until this is done.
	cleanErr := m.cleanConsul(ctx, c)
	if err == nil {
		err = m.replaceGossipKey(ctx, c)
	}
	if err != nil {
		return fmt.Errorf("%s is removed, but its keys may still work: %w", removed, err)
	}
	if cleanErr != nil {
		return fmt.Errorf("%s is removed, but may have left entries or settings in Consul: %w; repeat the command", removed, cleanErr)
	}
	fmt.Fprintf(out(c), "The cluster has a new CA and a new gossip key. Update your copies of %s.\n", m.host.Certs.CAFile())
	fmt.Fprintf(out(c), "You must replace the other secrets that %s had: the backup key, the credentials for S3, the tokens of jobs, "+
		"and the passwords of the application and of the dashboard's users.\n", removed)
	return nil
}
