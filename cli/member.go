package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/monitor/remote"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

const joinAgain = "to join again, empty this host and use 'understudy cluster join'; " + membership.SeeEmptyHost

// member is this host's view of its cluster.
type member struct {
	host  *node.Host
	reg   *registry.Client
	peers *api.Client
}

// openHost opens the host under --root, which need not be a member.
func openHost(c *urfave.Context) (*node.Host, error) { return node.OpenForCommand(c.String("root")) }

// openMember fails unless this host has finished its start or join, and was not removed since.
func openMember(c *urfave.Context) (*member, error) {
	h, err := openHost(c)
	if err != nil {
		return nil, err
	}
	switch r := h.Record; {
	case r.IsTearingDown():
		return nil, node.ErrTearingDown
	case r.Node.Name == "" || !r.HasBegun():
		return nil, h.NotMember()
	case r.Removed:
		return nil, fmt.Errorf("%s was removed from the cluster; %s", r.Node.Name, joinAgain)
	case !r.Member:
		return nil, fmt.Errorf("an unfinished 'understudy cluster %s' is on this host; repeat that command to finish it", r.Command)
	}
	if os.Getenv(remote.PersonVariable) != "" {
		h.UseMonitorToken()
	}
	m := &member{host: h}
	if m.reg, err = h.Registry(); err != nil {
		return nil, err
	}
	if m.peers, err = h.Peers(); err != nil {
		return nil, err
	}
	warnOfCertificate(c.App.ErrWriter, h, time.Now())
	return m, nil
}

// openManager is openMember for commands that change the cluster, or read what only managers may
// read. It refuses to run on a runner or a witness.
func openManager(c *urfave.Context) (*member, error) {
	m, err := openMember(c)
	if err != nil || m.host.Record.Node.Kind == cluster.Manager {
		return m, err
	}
	defer m.close()
	view, err := m.view(c.Context)
	if err != nil {
		return nil, err
	}
	self := m.host.Record.Node
	return nil, fmt.Errorf("%s is a %s; run the command on a manager: %s",
		self.Name, self.Kind, strings.Join(view.Managers(), ", "))
}

func (m *member) close() { m.reg.Close() }

// memberAction is the work of a command, once its arguments are checked and the member is open.
type memberAction func(c *urfave.Context, m *member, args []string) error

// onMember returns the action of a command that runs on a member and takes the named arguments.
func onMember(do memberAction, args ...string) urfave.ActionFunc {
	return withMember(openMember, do, args)
}

// onManager is onMember for commands that only a manager may run.
func onManager(do memberAction, args ...string) urfave.ActionFunc {
	return withMember(openManager, do, args)
}

// withMember checks the arguments, opens the member, runs do, and closes the member.
func withMember(open func(*urfave.Context) (*member, error), do memberAction, args []string) urfave.ActionFunc {
	return func(c *urfave.Context) error {
		given, err := exactArgs(c, args...)
		if err != nil {
			return err
		}
		m, err := open(c)
		if err != nil {
			return err
		}
		defer m.close()
		return do(c, m, given)
	}
}

// retryingReader reads from Consul, and retries while Consul elects a leader.
type retryingReader struct{ reg *registry.Client }

// View reads the cluster's state.
func (r retryingReader) View(ctx context.Context) (cluster.View, error) {
	view, err := registry.RetryRead(ctx, r.reg.Store.View)
	if err != nil {
		return view, err
	}
	return view, view.CheckMembers()
}

// Events reads the cluster's history.
func (r retryingReader) Events(ctx context.Context, since time.Time) ([]cluster.Event, error) {
	return registry.RetryRead(ctx, func(ctx context.Context) ([]cluster.Event, error) {
		return r.reg.Events.List(ctx, since)
	})
}

// view reads the cluster's state. It retries while Consul elects a leader.
func (m *member) view(ctx context.Context) (v cluster.View, err error) {
	v, err = registry.RetryRead(ctx, m.reg.Store.View)
	if err == nil {
		err = node.CheckSameCluster(m.host.Record, v)
	} else {
		err = withAddressHint(withVotersHint(err, m.host.Verdict()), m.host.Record.Node)
	}
	if err != nil {
		return v, fmt.Errorf("read the cluster's state from Consul on %s: %w", m.host.Record.Node.Name, err)
	}
	if t, removed := v.Removed[m.host.Record.Node.Name]; removed {
		return v, fmt.Errorf("%s was removed from the cluster by %s at %s; %s", t.Node, t.By, formatTime(t.At), joinAgain)
	}
	return v, nil
}

// withVotersHint adds consul-watcher's findings to an error of Consul.
func withVotersHint(err error, v cluster.VerdictReport) error {
	if v.UnusableLeader != "" && v.UnusableLeader != cluster.AnyLeader { // the error may be a timeout
		return fmt.Errorf("%w\nConsul's leader is on %s. This node hears it, but gets no answers, or only some. "+
			"Check the firewall, the MTU and the packet loss between them. "+
			"If no node is active, run 'systemctl stop understudy-consul' on %[2]s; "+
			"see \"Consul's leader does not answer\" in docs/guides/troubleshooting.md", err, v.UnusableLeader)
	}
	if len(v.Reached) == 0 || !errors.Is(err, registry.ErrUnavailable) {
		return err
	}
	if v.Verdict != cluster.Majority {
		return fmt.Errorf("%w\nconsul-watcher says: %s", err, v.Reason)
	}
	var silent string
	if len(v.Missing) > 0 {
		silent = ", but Consul may count the vote of a removed node, so start " + strings.Join(v.Missing, " and ") + " too"
	}
	return fmt.Errorf("%w\nMost voters answer (%s)%s. Check 'systemctl status understudy-consul' on them. "+
		"If it runs there, check ports 8300 and 8301 between them, in both directions. "+
		"Then restart it on one after the other. "+
		"If that does not help, see \"Consul's data was deleted\" in docs/guides/troubleshooting.md", err, strings.Join(v.Reached, ", "), silent)
}

// withAddressHint adds a likely cause to an error of Consul, if this host lacks the node's address.
func withAddressHint(err error, self cluster.Node) error {
	return errors.Join(err, checkOwnAddress(self))
}

// checkOwnAddress fails if this host certainly lacks the node's address.
func checkOwnAddress(self cluster.Node) error {
	if !node.LacksAddress(self.Address) {
		return nil
	}
	return fmt.Errorf("this host lacks %s, the address of %s; check 'ip address'. Is it a clone of %[2]s? "+
		"Then never give it that address; see \"A host is a clone\" in docs/guides/troubleshooting.md", self.Address, self.Name)
}

// checkNoRestore refuses a change of the pause or of maintenance, which a restore overrides.
func checkNoRestore(v cluster.View) error {
	if r := v.Restore(); r != nil {
		return fmt.Errorf("%s; finish that first with 'understudy restore --yes' on %s", r, r.Node)
	}
	return nil
}

// activeNode returns the active node and the current view.
func (m *member) activeNode(ctx context.Context) (cluster.Node, cluster.View, error) {
	view, err := m.view(ctx)
	if err != nil {
		return cluster.Node{}, view, err
	}
	n, err := active(view)
	return n, view, err
}

// active returns the node that holds the lock and is ready, or an error that wraps errNoActive.
func active(v cluster.View) (cluster.Node, error) {
	n, ok := v.Active()
	switch {
	case ok:
		return n, nil
	case v.Restore() != nil && v.Paused():
		return n, fmt.Errorf("%w, and holds no election during a restore; "+
			"if that was interrupted, run 'understudy restore --yes' on %s", errNoActive, v.Restore().Node)
	case v.Paused():
		return n, fmt.Errorf("%w with the lock, and a paused cluster holds no election; "+
			"fix what 'understudy cluster check' reports, or run 'understudy cluster resume'", errNoActive)
	}
	return n, fmt.Errorf("%w at the moment; see 'understudy cluster nodes list'", errNoActive)
}
