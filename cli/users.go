package cli

import (
	"bufio"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/term"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/monitor/password"
	"github.com/understudy-ha/understudy/registry"
)

func usersCommand() *urfave.Command {
	return &urfave.Command{
		Name: "users", Usage: "manage the people who may use the dashboard and profiles",
		Subcommands: []*urfave.Command{
			{Name: "list", Usage: "list the users and their roles", Flags: []urfave.Flag{jsonFlag()}, Action: onMember(listUsers),
				UsageText: "understudy users list [--json]\n\nexample: understudy users list"},
			{Name: "set", Usage: "add a user, or replace one; print a new password", ArgsUsage: "NAME", Action: onManager(setUser, "NAME"),
				Flags: []urfave.Flag{
					&urfave.StringFlag{Name: "role", Usage: "`ROLE`: viewer, or operator, who may also change the cluster (default: as before, or viewer)"},
					&urfave.BoolFlag{Name: "ask-password", Usage: "read the password from the terminal or from standard input"}},
				UsageText: "understudy users set [--role ROLE] [--ask-password] NAME\n\nexample: understudy users set anna --role operator"},
			{Name: "remove", Usage: "remove a user, and end their sessions", ArgsUsage: "NAME", Action: onManager(removeUser, "NAME"),
				UsageText: "understudy users remove NAME\n\nexample: understudy users remove anna"},
		},
	}
}

func listUsers(c *urfave.Context, m *member, _ []string) error {
	users, err := registry.RetryRead(c.Context, m.reg.Monitor.Users)
	if err != nil {
		return err
	}
	roles := map[string]string{}
	var lines [][]string
	for _, name := range slices.Sorted(maps.Keys(users)) {
		roles[name], lines = users[name].Role(), append(lines, []string{name, users[name].Role()})
	}
	return show(c, roles, func(w io.Writer) { table(w, "NAME ROLE", lines) })
}

var userName = regexp.MustCompile(`^[a-z0-9][a-z0-9.@_-]{0,63}$`)

func setUser(c *urfave.Context, m *member, args []string) (err error) {
	name, user, secret := args[0], cluster.User{Operator: c.String("role") == "operator"}, rand.Text()
	switch {
	case !userName.MatchString(name):
		return usagef("a user's name has up to 64 lower-case letters, digits and the signs . @ _ -")
	case c.IsSet("role") && c.String("role") != user.Role():
		return usagef("--role: %q is neither viewer nor operator", c.String("role"))
	case c.Bool("ask-password"):
		if secret, err = askPassword(c, name); err != nil {
			return err
		}
	}
	if utf8.RuneCountInString(secret) < password.MinLength {
		return usagef("a password needs at least %d characters", password.MinLength)
	}
	user.Hash = password.Hash(secret)
	if err := registry.Retry(c.Context, func() error {
		return m.reg.Monitor.UpdateUsers(c.Context, func(users map[string]cluster.User) error {
			if !c.IsSet("role") {
				user.Operator = users[name].Operator
			}
			users[name] = user
			return nil
		})
	}); err != nil {
		return err
	}
	self := m.host.Record.Node
	fmt.Fprintf(out(c), "%s can sign in as %s at https://%s/, and on every other node.\n",
		name, user.Role(), net.JoinHostPort(self.Address, strconv.Itoa(self.Ports.Dashboard)))
	if !c.Bool("ask-password") {
		fmt.Fprintf(out(c), "Password: %s\n", secret)
	}
	return m.recordEvent(c.Context, cluster.EventUser, fmt.Sprintf("the user %s is set, with the role %s", name, user.Role()), nil)
}

func removeUser(c *urfave.Context, m *member, args []string) error {
	name, found := args[0], false
	if err := registry.Retry(c.Context, func() error {
		return m.reg.Monitor.UpdateUsers(c.Context, func(users map[string]cluster.User) error {
			found = found || users[name] != cluster.User{}
			delete(users, name)
			return nil
		})
	}); err != nil {
		return err
	}
	if !found {
		return fmt.Errorf("there is no user %s; see 'understudy users list'", name)
	}
	fmt.Fprintf(out(c), "%s is removed\n", name)
	return m.recordEvent(c.Context, cluster.EventUser, "the user "+name+" is removed", nil)
}

// askPassword reads a password from the terminal without showing it, or else a line of input.
// Ctrl-C interrupts it.
func askPassword(c *urfave.Context, user string) (string, error) {
	if f, ok := c.App.Reader.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		terminal := int(f.Fd())
		before, err := term.GetState(terminal)
		if err != nil {
			return "", err
		}
		defer func() { _ = term.Restore(terminal, before) }() // an interrupted read leaves the echo off
		fmt.Fprintf(c.App.ErrWriter, "Password for %s: ", user)
		defer fmt.Fprintln(c.App.ErrWriter)
		return readUntilDone(c, func() (string, error) {
			secret, err := term.ReadPassword(terminal)
			return string(secret), err
		})
	}
	line, err := readUntilDone(c, func() (string, error) { return bufio.NewReader(c.App.Reader).ReadString('\n') })
	if line == "" {
		return "", fmt.Errorf("read the password from standard input: %w", err)
	}
	return strings.TrimRight(line, "\r\n"), nil
}

// readUntilDone returns the result of read, or fails when the command is interrupted. The read then
// continues until the program exits.
func readUntilDone(c *urfave.Context, read func() (string, error)) (string, error) {
	var text string
	ended := make(chan error, 1)
	go func() {
		var err error
		text, err = read()
		ended <- err
	}()
	select {
	case <-c.Done():
		return "", c.Err()
	case err := <-ended:
		return text, err
	}
}
