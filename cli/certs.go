package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strconv"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

const seeStolenCA = `See "If ca.key was stolen" in docs/guides/certificates.md.`

func certsCommand() *urfave.Command {
	return &urfave.Command{
		Name: "certs", Usage: "show and rotate certificates",
		Subcommands: []*urfave.Command{
			{Name: "show", Usage: "show when the certificates of the members, their PostgreSQL and the CA expire",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(showCerts),
				UsageText: "understudy certs show [--json]\n\nexample: understudy certs show"},
			{Name: "rotate", Usage: "give members new certificates, without a restart or a failover", ArgsUsage: "[NAME...]",
				Flags: []urfave.Flag{
					&urfave.BoolFlag{Name: "ca", Usage: "also replace the CA; members trust both CAs until all have new certificates"},
					&urfave.BoolFlag{Name: "gossip", Usage: "replace Consul's gossip key instead of the certificates"},
					&urfave.BoolFlag{Name: "offline", Usage: "renew only this host's certificate, after it has expired or its key was lost"},
					timeoutFlag(120 * time.Second)},
				Action: rotateCerts,
				UsageText: "understudy certs rotate [options] [NAME...]\n\n" +
					"Without NAME, the command rotates the certificates of all members in turn.\n" +
					"Members also renew their certificates automatically, after two thirds of the lifetime.\n\n" +
					"With --ca the cluster gets a new CA first. Every member must answer.\nExisting join tokens are no longer valid afterwards.\n" +
					"--ca deletes all services in Consul's catalog but understudy's, also your own.\n" +
					"Every manager gets the new key, even one that a thief of the old key has added.\n" +
					seeStolenCA + "\n\n" +
					"example: understudy certs rotate alpha\n         understudy certs rotate --ca\n" +
					"         understudy certs rotate --gossip\n         sudo understudy certs rotate --offline"},
		},
	}
}

// certRow is a CA or a member in certs show, and one object of its JSON.
type certRow struct {
	Node  string      `json:"node"` // empty for a CA; there are two during a rotation
	Valid *certs.Info `json:"certificate"`
	Error string      `json:"error,omitempty"`

	// For a manager that answers, one of these two fields is set.
	Postgres      *certs.Info `json:"postgres,omitempty"`
	PostgresError string      `json:"postgres_error,omitempty"`
}

func showCerts(c *urfave.Context, m *member, _ []string) error {
	has, err := m.host.Certs.Info()
	if err != nil {
		return err
	}
	var rows []certRow
	for _, ca := range has.CAs {
		rows = append(rows, certRow{Valid: &ca})
	}
	view, err := m.view(c.Context)
	if err != nil { // for example, because all certificates have expired
		rows = append(rows, certRow{Node: m.host.Record.Node.Name, Valid: &has.Own})
	}
	for _, name := range slices.Sorted(maps.Keys(view.Nodes)) {
		row := certRow{Node: name}
		ctx, cancel := context.WithTimeout(c.Context, certsTimeout)
		var trusted certs.Trusted
		if err := m.peers.Certificates(ctx, view.Nodes[name], &trusted); err != nil {
			row.Error = err.Error()
		} else {
			row.Valid = &trusted.Own
		}
		cancel()
		ctx, cancel = context.WithTimeout(c.Context, certsTimeout)
		row.addPostgres(ctx, m.host.Certs, view.Nodes[name])
		cancel()
		rows = append(rows, row)
	}
	if err := show(c, rows, func(w io.Writer) { printCerts(w, rows, time.Now()) }); err != nil {
		return err
	}
	if err != nil {
		warnf(c, "cannot list the other members: %v", err)
	}
	return nil
}

// addPostgres adds the certificate that a manager's PostgreSQL presents. It does not wait a second
// time for a host that does not answer.
func (r *certRow) addPostgres(ctx context.Context, d certs.Dir, n cluster.Node) {
	if n.Kind != cluster.Manager || r.Error != "" {
		return
	}
	if info, err := d.PostgresInfo(ctx, net.JoinHostPort(n.Address, strconv.Itoa(n.Ports.Postgres))); err != nil {
		r.PostgresError = err.Error()
	} else {
		r.Postgres = &info
	}
}

// certsTimeout limits the request for one member's certificates.
const certsTimeout = 5 * time.Second

func printCerts(w io.Writer, rows []certRow, now time.Time) {
	var lines [][]string
	for i, r := range rows {
		name := r.Node
		if r.Node == "" {
			name = "(CA)"
			if i > 0 { // during a rotation; the first CA signs
				name = "(other CA)"
			}
		}
		lines = append(lines, certLine(name, r.Valid, r.Node != "", now))
		if r.Postgres != nil || r.PostgresError != "" { // it is renewed with the node's
			lines = append(lines, certLine(name+" (PostgreSQL)", r.Postgres, false, now))
		}
	}
	table(w, "NODE VALID_UNTIL LEFT RENEWED_FROM FINGERPRINT", lines)
	for _, r := range rows {
		if r.Error != "" {
			fmt.Fprintf(w, "\n%s does not answer: %s\n", r.Node, r.Error)
		}
		if r.PostgresError != "" {
			fmt.Fprintf(w, "\nCannot show the certificate of PostgreSQL on %s: %s\n", r.Node, r.PostgresError)
		}
	}
}

// certLine returns the cells for a certificate, which is nil if it is unknown.
func certLine(name string, v *certs.Info, showRenewal bool, now time.Time) []string {
	if v == nil {
		return []string{name, "-", "-", "-", "-"}
	}
	renewed, left := "-", "EXPIRED"
	if showRenewal {
		renewed = v.RenewsAt().Format(time.DateOnly)
	}
	if now.Before(v.NotAfter) {
		left = cluster.Plural(int(v.NotAfter.Sub(now).Hours()/24), "day")
	}
	return []string{name, v.NotAfter.Format(time.DateOnly), left, renewed, fmt.Sprintf("%.16s", v.Fingerprint)}
}

// warnOfCertificate warns if this host's certificate is not valid now. The TLS errors that follow
// would not explain the cause.
func warnOfCertificate(w io.Writer, h *node.Host, now time.Time) {
	if err := h.CheckOwnCertificate(); err != nil {
		fmt.Fprintf(w, "warning: %v.\n", err)
		return
	}
	has, err := h.Certs.Info()
	if err != nil {
		return // the code that needs the certificate reports the error
	}
	own := has.Own
	name := h.Record.Node.Name
	switch {
	case now.Before(own.NotBefore):
		fmt.Fprintf(w, "The certificate of %s is not valid before %s UTC. Check the clock of this host.\n",
			name, own.NotBefore.UTC().Format(time.DateTime))
	case now.Before(own.NotAfter):
	case h.Record.Node.Kind != cluster.Manager:
		fmt.Fprintf(w, "The certificate of %s expired on %s. Run 'understudy cluster nodes remove %s' on a manager, "+
			"and 'understudy cluster teardown --yes --force' here. Then join this host again.\n",
			name, own.NotAfter.Format(time.DateOnly), name)
	default:
		fmt.Fprintf(w, "The certificate of %s expired on %s. Run 'sudo understudy certs rotate --offline' to renew it.\n",
			name, own.NotAfter.Format(time.DateOnly))
	}
}

func rotateCerts(c *urfave.Context) error {
	names, err := parseArgs(c)
	if err != nil {
		return err
	}
	ctx, cancel := withTimeout(c)
	defer cancel()
	switch gossip, ca, offline, named := c.Bool("gossip"), c.Bool("ca"), c.Bool("offline"), len(names) > 0; {
	case gossip && (named || offline || ca):
		return usagef("--gossip applies to all members and cannot be combined with NAME, --offline or --ca")
	case ca && (named || offline):
		return usagef("--ca applies to all members and cannot be combined with NAME or --offline")
	case offline && named:
		return usagef("--offline applies to this host and cannot be combined with NAME")
	case gossip:
		return rotateGossip(ctx, c)
	case offline:
		return renewOffline(ctx, c)
	}
	m, err := openMember(c)
	if err != nil {
		return err
	}
	defer m.close()
	if c.Bool("ca") {
		if err := m.replaceCA(ctx, c); err != nil {
			return err
		}
		if err := m.cleanConsul(ctx, c); err != nil {
			return fmt.Errorf("a thief of the old key may have left entries or settings in Consul: %w; repeat the command", err)
		}
		return nil
	}
	view, err := m.view(ctx)
	if err != nil {
		return fmt.Errorf("%w; if certificates have expired, run 'understudy certs rotate --offline' on each manager", err)
	}
	if len(names) == 0 {
		names = slices.Sorted(maps.Keys(view.Nodes))
	}
	for _, name := range names {
		if _, member := view.Nodes[name]; !member {
			return unknownNode(name)
		}
	}
	var failed []error
	for _, name := range names {
		var now certs.Info
		if err := m.peers.Renew(ctx, view.Nodes[name], &now); err != nil {
			failed = append(failed, err)
			continue
		}
		fmt.Fprintf(out(c), "%s has a new certificate, valid until %s.\n", name, now.NotAfter.Format(time.DateOnly))
	}
	return errors.Join(failed...)
}

// replaceCA gives the cluster a new CA.
func (m *member) replaceCA(ctx context.Context, c *urfave.Context) error {
	say := func(line string) { fmt.Fprintln(out(c), line) }
	if err := (membership.CARotation{Host: m.host, Peers: m.peers, View: m.view, Say: say}).Run(ctx); err != nil {
		return err
	}
	say("The cluster has a new CA. Existing join tokens are no longer valid.")
	say("A thief of the old key keeps open connections to Consul, and may have added members.")
	say(seeStolenCA)
	return nil
}

// cleanConsul undoes what a holder of the old keys may have done to Consul's autopilot, locks and
// DNS.
func (m *member) cleanConsul(ctx context.Context, c *urfave.Context) error {
	resetErr := registry.Retry(ctx, func() error { return m.reg.Raft.EnsureAutopilot(ctx) })
	releaseErr := registry.Retry(ctx, func() error { return m.reg.Store.ReleaseForeignLocks(ctx) })
	cleaned, err := m.reg.Store.RemoveForeignServices(ctx)
	if len(cleaned) > 0 {
		warnf(c, "Consul's catalog had foreign services or checks on %s; they are deleted now",
			cluster.Plural(len(cleaned), "node"))
	}
	return errors.Join(resetErr, releaseErr, err)
}

// rotateGossip replaces the key of Consul's gossip on all members.
func rotateGossip(ctx context.Context, c *urfave.Context) error {
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	return m.replaceGossipKey(ctx, c)
}

func (m *member) replaceGossipKey(ctx context.Context, c *urfave.Context) error {
	view, err := m.view(ctx)
	if err != nil {
		return err
	}
	if err := (membership.GossipRotation{Host: m.host, Registry: m.reg, Peers: m.peers}).Rotate(ctx, view, newProgress(c).Step); err != nil {
		return err
	}
	message := "Consul's gossip has a new key"
	if err := m.recordEvent(ctx, cluster.EventCertificate, message, nil); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s, on %s.\n", message, cluster.Plural(len(view.Nodes), "member"))
	fmt.Fprintln(out(c), "Forged gossip outlasts the old key. If that key was stolen,")
	fmt.Fprintln(out(c), "stop understudy-consul on all members, the active node last. Then start it on all.")
	return nil
}

// renewOffline renews this host's certificate without help from another member.
func renewOffline(ctx context.Context, c *urfave.Context) error {
	h, err := openHost(c)
	if err != nil {
		return err
	}
	switch {
	case !h.Record.Member, h.Record.Removed:
		return h.NotMember()
	case h.Record.Node.Kind != cluster.Manager:
		return fmt.Errorf("%s is a %s and does not hold the CA's key; remove it, then join it again", h.Record.Node.Name, h.Record.Node.Kind)
	}
	if err := h.CheckOwnCertificate(); err != nil {
		return err
	}
	pg, err := h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	if extended, err := h.Certs.ExtendExpiredCA(); err != nil {
		return fmt.Errorf("renew the certificate of %s: %w", h.Record.Node.Name, err)
	} else if extended {
		fmt.Fprintln(out(c), "The CA had expired, and is valid again with the same key. "+
			"When all members are back, run 'understudy certs rotate --ca'.")
	}
	uses := []func(context.Context) error{membership.CertifyPostgres(h, pg.Access), membership.RestartConsul(h), membership.RegisterKey(h)}
	now, err := membership.Renewal{Host: h, Uses: uses}.Renew(ctx)
	if err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s has a new certificate, valid until %s. Do the same on each other manager whose certificate has expired.\n",
		h.Record.Node.Name, now.NotAfter.Format(time.DateOnly))
	return nil
}
