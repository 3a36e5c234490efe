package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/monitor/remote"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

func profilesCommand() *urfave.Command {
	return &urfave.Command{
		Name: "profiles", Usage: "run commands from a machine that is not a member",
		Subcommands: []*urfave.Command{
			{Name: "use", Usage: "send commands to the cluster of a node; with the ID of a known cluster, switch to it", ArgsUsage: "ADDRESS",
				Flags: []urfave.Flag{
					&urfave.StringFlag{Name: "user", Usage: "the `NAME` from 'understudy users set'; the command asks for the password"},
					&urfave.StringFlag{Name: "ca-file", Usage: "a copy of a node's /etc/understudy/cluster-ssl/ca.crt, in `FILE`"}},
				Action: useProfile,
				UsageText: "understudy profiles use --user NAME --ca-file FILE ADDRESS\n\n" +
					"example: understudy profiles use --user anna --ca-file ca.crt 10.0.0.1"},
			{Name: "list", Usage: "list the known clusters", Flags: []urfave.Flag{jsonFlag()}, Action: listProfiles,
				UsageText: "understudy profiles list [--json]\n\nexample: understudy profiles list"},
			{Name: "remove", Usage: "forget a cluster and its password", ArgsUsage: "ID", Action: removeProfile,
				UsageText: "understudy profiles remove ID\n\nexample: understudy profiles remove 1a68782f7081dced"},
		},
	}
}

// profiles is the file of a person's profiles. It holds passwords, so nobody else can read it.
type profiles struct {
	Current  string                     `json:"current"`
	Clusters map[string]*remote.Profile `json:"clusters"` // by ID

	file string
}

func loadProfiles() (profiles, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return profiles{}, err
	}
	file := filepath.Join(dir, "understudy", "profiles.json")
	target, _ := filepath.EvalSymlinks(file) // the user's own link; Read reports an error
	p, err := statefile.Read[profiles](cmp.Or(target, file))
	if errors.Is(err, fs.ErrNotExist) {
		p, err = profiles{Clusters: map[string]*remote.Profile{}}, nil
	}
	p.file = file
	return p, err
}

func (p profiles) save() error { return statefile.Write(p.file, p) }

func useProfile(c *urfave.Context) error {
	args, err := exactArgs(c, "ADDRESS")
	if err != nil {
		return err
	}
	all, err := loadProfiles()
	if err != nil {
		return err
	}
	p := all.Clusters[args[0]]
	if p == nil {
		if p, err = newProfile(c, args[0]); err != nil {
			return err
		}
	}
	if _, err := p.Refresh(c.Context); err != nil {
		return err
	}
	all.Current, all.Clusters[p.Cluster] = p.Cluster, p
	if err := all.save(); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "Commands now go to cluster %s, as %s. Its managers are %s.\n", p.Cluster, p.User, strings.Join(p.Managers, ", "))
	return nil
}

func newProfile(c *urfave.Context, address string) (*remote.Profile, error) {
	if c.String("user") == "" || c.String("ca-file") == "" {
		return nil, usageWithHelp(c, "a new profile needs --user and --ca-file")
	}
	ca, err := os.ReadFile(c.String("ca-file"))
	if err != nil {
		return nil, err
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		host, port = address, strconv.Itoa(config.Defaults().DashboardPort())
	}
	if net.ParseIP(host) == nil {
		return nil, usagef("%q is not an IP address; the certificates of nodes have no host names", host)
	}
	p := &remote.Profile{Members: remote.Members{Managers: []string{net.JoinHostPort(host, port)}}, User: c.String("user"), CA: string(ca)}
	p.Password, err = askPassword(c, p.User)
	return p, err
}

func listProfiles(c *urfave.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	all, err := loadProfiles()
	if err != nil {
		return err
	}
	type row struct {
		remote.Members
		User  string `json:"user"`
		InUse bool   `json:"in_use"`
	}
	rows, lines := []row{}, [][]string{}
	for _, id := range slices.Sorted(maps.Keys(all.Clusters)) {
		p := all.Clusters[id]
		rows = append(rows, row{p.Members, p.User, id == all.Current})
		lines = append(lines, []string{id, strconv.FormatBool(id == all.Current), p.User, strings.Join(p.Managers, ", ")})
	}
	return show(c, rows, func(w io.Writer) { table(w, "CLUSTER IN_USE USER MANAGERS", lines) })
}

func removeProfile(c *urfave.Context) error {
	args, err := exactArgs(c, "ID")
	if err != nil {
		return err
	}
	all, err := loadProfiles()
	if err != nil {
		return err
	}
	if all.Clusters[args[0]] == nil {
		return fmt.Errorf("there is no profile %s; see 'understudy profiles list'", args[0])
	}
	delete(all.Clusters, args[0])
	return all.save()
}

// Run runs a command line, without the program's name. On a machine that is not a member and has a
// profile, it sends the command to the cluster if that is possible.
func Run(ctx context.Context, args []string) error {
	_, refused := remote.Find(args)
	record, unreadable := node.LoadRecord(config.Paths("/").Membership())
	isDevNode := config.Paths(os.Getenv("UNDERSTUDY_ROOT")).Root != "/"
	isLocal := isDevNode || errors.Is(refused, remote.ErrNotRemote) || slices.Contains(args, "--help") || slices.Contains(args, "-h")
	if !isLocal && unreadable == nil && record.Node.Name == "" {
		if all, err := loadProfiles(); err == nil && all.Clusters[all.Current] != nil {
			return runRemotely(ctx, all, args)
		}
	}
	return App().RunContext(ctx, append([]string{"understudy"}, args...))
}

func runRemotely(ctx context.Context, all profiles, args []string) error {
	command, err := remote.Find(args)
	if err != nil {
		return usageError{err}
	}
	p, code := all.Clusters[all.Current], 0
	address, err := p.Refresh(ctx)
	if err == nil {
		_ = all.save() // the managers that were known before still help
		code, err = p.Run(ctx, address, args, textWriter{os.Stdout}, textWriter{os.Stderr})
	}
	if err != nil && command.Name == "cluster check" {
		fmt.Printf("UNDERSTUDY UNKNOWN: %s\n", cluster.OneLine(err.Error()))
		return silentExit(exitUnknown)
	}
	return errors.Join(err, silentExit(code))
}
