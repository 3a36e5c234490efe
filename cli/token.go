package cli

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"time"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/term"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/registry"
)

func tokenCommand() *urfave.Command {
	return &urfave.Command{
		Name: "token", Usage: "manage join tokens; each admits one host, once",
		Subcommands: []*urfave.Command{
			{Name: "create", Usage: "create a token and print it",
				UsageText: "understudy cluster token create [--ttl 30m] [--node NAME] [--kind KIND] [--json]\n\n" +
					"example: understudy cluster token create --node beta\n         understudy cluster token create --kind witness",
				Flags: []urfave.Flag{jsonFlag(),
					&urfave.DurationFlag{Name: "ttl", Value: 30 * time.Minute, Usage: "the token expires after this `DURATION`, such as 24h"},
					&urfave.StringFlag{Name: "node", Usage: "admit only the host that joins as `NAME`"},
					&urfave.StringFlag{Name: "kind", Value: string(cluster.Manager), Usage: "admit only this `KIND` of member: manager, runner or witness"}},
				Action: createToken},
			{Name: "list", Usage: "list the tokens, without their secrets", Flags: []urfave.Flag{jsonFlag()}, Action: onManager(listTokens),
				UsageText: "understudy cluster token list [--json]\n\nexample: understudy cluster token list"},
			{Name: "revoke", Usage: "revoke a token", ArgsUsage: "ID", Action: onManager(revokeToken, "ID"),
				UsageText: "understudy cluster token revoke ID\n\nexample: understudy cluster token revoke 4be1c2d09a3f5d77"},
		},
	}
}

func createToken(c *urfave.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	if name := c.String("node"); name != "" {
		if err := cluster.CheckName(name); err != nil {
			return usagef("--node: %w", err)
		}
	}
	kind := cluster.Kind(c.String("kind"))
	if err := kind.Check(); err != nil {
		return usagef("--kind: %w", err)
	}
	if c.Duration("ttl") <= 0 {
		return usagef("--ttl must be positive")
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	view, err := m.view(c.Context)
	if err != nil {
		return err
	}
	if warning := joinWarning(view, kind); warning != "" {
		warnf(c, "%s", warning)
	}
	if err := membership.CheckStandbys(c.Context, view, kind, m.peers.Report); err != nil {
		warnf(c, "%v. Until then, the join is refused", err)
	}
	pin, err := m.host.Certs.Pin()
	if err != nil {
		return err
	}
	id, secret := certs.NewSecret()
	token, err := certs.EncodeToken(id, secret, pin)
	if err != nil {
		return err
	}
	now := time.Now().UTC()
	t := registry.Token{ID: id, SecretHash: certs.HashSecret(secret), Node: c.String("node"), Kind: kind,
		Created: now, Expires: now.Add(c.Duration("ttl"))}
	if t.Seal, err = membership.Seal(m.host.Certs, id, secret, kind); err != nil {
		return err
	}
	admission, err := membership.AdmissionSecret(m.host.Certs, id, secret)
	if err != nil {
		return err
	}
	if err := registry.Retry(c.Context, func() error {
		if err := m.reg.Tokens.Create(c.Context, t); err != nil {
			return err
		}
		return m.reg.ACL.CreateAdmission(c.Context, id, admission, c.Duration("ttl"))
	}); err != nil {
		return err
	}
	created := struct {
		ID      string    `json:"id"`
		Token   string    `json:"token"`
		Expires time.Time `json:"expires"`
		Address string    `json:"address"`
	}{id, token, t.Expires, m.host.Record.Node.Address}
	return show(c, created, func(w io.Writer) {
		fmt.Fprintln(w, token)
		fmt.Fprintf(c.App.ErrWriter, "Keep this token secret. On the new host, run this command and paste the token:\n  %s\n",
			joinHint(t, created.Address))
	})
}

// joinWarning returns a warning if commits will wait for the clone of a joining host, or else "".
// With more managers, membership.CheckStandbys refuses such a join.
func joinWarning(view cluster.View, kind cluster.Kind) string {
	if view.SyncMode() != cluster.Strict || !kind.HasDatabase() || len(view.Managers()) != 1 {
		return ""
	}
	return "with sync_mode=strict, all commits wait from the start of this join until the new manager has cloned the database. " +
		"To avoid that, run 'understudy cluster options set sync_mode=available' first, and set strict again after the join"
}

// joinHint returns the command line that uses a token.
func joinHint(t registry.Token, manager string) string {
	hint := "sudo understudy cluster join --cluster-host-ip IP"
	if t.Node != "" {
		hint += " --cluster-node-name " + t.Node
	}
	if !t.Kind.HasDatabase() {
		hint += " --kind " + string(t.Kind)
	}
	return hint + " --token-file - " + manager
}

// joinToken returns the token that the flags of 'cluster join' give.
func joinToken(c *urfave.Context) (string, error) {
	token, file := c.String("token"), c.String("token-file")
	switch {
	case token != "" && file != "":
		return "", usagef("--token-file cannot be combined with --token or UNDERSTUDY_TOKEN")
	case token != "":
		return token, nil
	case file == "":
		return "", usagef("--token-file is missing; run 'understudy cluster token create' on a manager to get a token")
	case file == "-":
		return readTokenFromInput(c)
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return "", usagef("--token-file: %w", err)
	}
	return string(text), nil
}

// readTokenFromInput reads one line, and asks for it on a terminal. Ctrl-C interrupts it.
func readTokenFromInput(c *urfave.Context) (string, error) {
	if in, ok := c.App.Reader.(*os.File); ok && term.IsTerminal(int(in.Fd())) {
		fmt.Fprint(c.App.ErrWriter, "Join token: ")
	}
	return readUntilDone(c, func() (string, error) {
		lines := bufio.NewScanner(c.App.Reader)
		if !lines.Scan() && lines.Err() != nil {
			return "", fmt.Errorf("read the join token from standard input: %w", lines.Err())
		}
		return lines.Text(), nil
	})
}

// tokenRow is a token without its secret.
type tokenRow struct {
	ID      string       `json:"id"`
	Node    string       `json:"node,omitempty"`
	Kind    cluster.Kind `json:"kind,omitempty"`
	Expires time.Time    `json:"expires"`
	State   string       `json:"state"` // open, expired, or used by NAME
}

func listTokens(c *urfave.Context, m *member, _ []string) error {
	tokens, err := registry.RetryRead(c.Context, m.reg.Tokens.List)
	if err != nil {
		return err
	}
	rows, lines := []tokenRow{}, [][]string{}
	for _, t := range tokens {
		r := tokenRow{t.ID, t.Node, t.Kind, t.Expires, "open"}
		switch {
		case t.Used != nil:
			r.State = "used by " + t.Used.Node
		case time.Now().After(t.Expires):
			r.State = "expired"
		}
		rows = append(rows, r)
		lines = append(lines, []string{r.ID, orDash(r.Node), orDash(string(r.Kind)), formatTime(r.Expires), r.State})
	}
	return show(c, rows, func(w io.Writer) { table(w, "ID NODE KIND EXPIRES STATE", lines) })
}

func revokeToken(c *urfave.Context, m *member, args []string) error {
	revoke := func() error { return m.reg.Tokens.Revoke(c.Context, args[0]) }
	if err := registry.Retry(c.Context, revoke); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "token %s is revoked\n", args[0])
	return nil
}
