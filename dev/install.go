package dev

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/goccy/go-yaml"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/pgrepl"
)

// longestRoot is the maximum length of a node's root. It leaves room for the sockets below it,
// because the path of a unix socket is limited to 107 bytes.
const longestRoot = 60

// Install creates below n.Root what the packages create on a host: folders, an empty PostgreSQL
// with Debian's layout, understudy.yaml, the units and the example application. Only a manager gets
// PostgreSQL.
//
// Install starts nothing, but enables PostgreSQL, as on a host. It is idempotent.
func (c *Cluster) Install(ctx context.Context, n Node) error {
	if err := c.install(ctx, n); err != nil {
		return fmt.Errorf("install %s: %w", n.Name, err)
	}
	return nil
}

func (c *Cluster) install(ctx context.Context, n Node) error {
	if len(n.Root) > longestRoot {
		return fmt.Errorf("%w: the path %s is longer than %d bytes, too long for the sockets below it; choose a shorter --dir",
			ErrUsage, n.Root, longestRoot)
	}
	major, err := postgresMajor(ctx, c.PostgresBin)
	if err != nil {
		return err
	}
	postgres, err := PostgresCredential()
	if err != nil {
		return err
	}
	if err := traversable(n.Root); err != nil {
		return err
	}
	l := n.layout()
	for _, dir := range []string{l.State, l.Log, l.SSL, filepath.Join(l.Root, NotesFiles)} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	if err := makeRun(l); err != nil {
		return err
	}
	for name, spec := range c.units(n, major, postgres) {
		if err := Units(n.Root).Add(name, spec); err != nil {
			return err
		}
	}
	if err := c.writeConfig(n, major); err != nil || !n.Kind.HasDatabase() {
		return err
	}
	if err := c.createPostgres(ctx, n, major, postgres); err != nil {
		return err
	}
	return Units(n.Root).Enable(PostgresUnit)
}

// NotesFiles is the synced folder of the example application.
const NotesFiles = "/var/lib/notes/files"

// makeRun creates the folders of /run, as a boot does.
func makeRun(l config.Layout) error {
	for _, sockets := range socketDirs(l) {
		if err := os.MkdirAll(sockets, 0o755); err != nil {
			return fmt.Errorf("make run directory: %w", err)
		}
		if err := giveToPostgres(sockets); err != nil {
			return err
		}
	}
	return nil
}

// socketDirs returns the folders of PostgreSQL's socket: Debian's, and that of a member.
func socketDirs(l config.Layout) []string {
	return []string{filepath.Join(l.Root, "run/postgresql"), filepath.Join(l.Run, "postgresql")}
}

// writeConfig writes understudy.yaml if it does not exist.
func (c *Cluster) writeConfig(n Node, major int) error {
	file := n.layout().Config
	if _, err := os.Stat(file); err == nil {
		return nil
	}
	conf := config.Defaults()
	conf.Services = config.Services{Manager: "exec", Always: []string{notesWeb}}
	if !n.Kind.HasDatabase() {
		conf.Node.Kind = n.Kind
	} else {
		data, etc := postgresDirs("/", major)
		conf.Postgres = config.Postgres{
			BinDir: c.PostgresBin, DataDir: data, ConfigFile: filepath.Join(etc, "postgresql.conf"),
			Port: PortPostgres, User: postgresUser(), Unit: PostgresUnit,
		}
		conf.Services.Leader = []string{notesWorker}
	}
	conf.Files = []config.Folder{{Path: NotesFiles}}
	if n.Kind == cluster.Witness {
		conf = conf.ForWitness()
	}
	text, err := yaml.Marshal(conf)
	if err != nil {
		return fmt.Errorf("write configuration: %w", err)
	}
	const header = "# The name and the address are set by 'understudy cluster start' and 'join'.\n"
	return statefile.WriteText(file, append([]byte(header), text...), 0o644)
}

// FindBinaries locates the programs that a dev cluster runs. It looks for our binaries in bin, or
// next to this executable if bin is empty. It looks for consul there and on PATH, and picks the
// newest PostgreSQL. The error lists everything that is missing and how to get it.
func FindBinaries(bin string) (Cluster, error) {
	if bin == "" {
		self, err := os.Executable()
		if err != nil {
			return Cluster{}, fmt.Errorf("find binaries: %w", err)
		}
		if self, err = filepath.EvalSymlinks(self); err != nil {
			return Cluster{}, fmt.Errorf("find binaries: %w", err)
		}
		bin = filepath.Dir(self)
	}
	bin, err := filepath.Abs(bin)
	if err != nil {
		return Cluster{}, fmt.Errorf("find binaries: %w", err)
	}
	c := Cluster{Bin: bin}
	var missing []error
	programs := []string{"understudy", "notes"}
	for _, unit := range packaging.Daemons() {
		if name := componentOf(unit); name != "consul" { // it may also be on the PATH
			programs = append(programs, name)
		}
	}
	for _, name := range programs {
		if _, err := os.Stat(filepath.Join(bin, name)); err != nil {
			missing = append(missing, fmt.Errorf("find binaries: no %s in %s; run 'make build'", name, bin))
		}
	}
	c.Consul = filepath.Join(bin, "consul")
	if _, err := os.Stat(c.Consul); err != nil {
		if c.Consul, err = exec.LookPath("consul"); err != nil {
			missing = append(missing, fmt.Errorf("find binaries: no consul in %s or on PATH; run 'make setup'", bin))
		}
	}
	if c.PostgresBin, err = findPostgres("/usr/lib/postgresql"); err != nil {
		missing = append(missing, err)
	}
	return c, errors.Join(missing...)
}

// findPostgres returns the bin folder of the newest PostgreSQL in Debian's layout. It falls back to
// PATH.
func findPostgres(debian string) (string, error) {
	entries, err := os.ReadDir(debian)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("find PostgreSQL: %w", err)
	}
	newest := 0
	for _, e := range entries {
		major, err := strconv.Atoi(e.Name())
		if err != nil || major < pgrepl.MinMajor || major <= newest {
			continue
		}
		if _, err := os.Stat(filepath.Join(debian, e.Name(), "bin/initdb")); err == nil {
			newest = major
		}
	}
	if newest > 0 {
		return filepath.Join(debian, strconv.Itoa(newest), "bin"), nil
	}
	initdb, err := exec.LookPath("initdb")
	if err != nil {
		return "", fmt.Errorf("find PostgreSQL: version %d or newer is neither in %s nor on PATH; "+
			"install the package postgresql", pgrepl.MinMajor, debian)
	}
	return filepath.Dir(initdb), nil
}

var majorVersion = regexp.MustCompile(`\) (\d+)`)

func postgresMajor(ctx context.Context, bin string) (int, error) {
	out, err := exec.CommandContext(ctx, filepath.Join(bin, "postgres"), "--version").Output()
	if err != nil {
		return 0, fmt.Errorf("ask PostgreSQL for its version: %w", err)
	}
	m := majorVersion.FindSubmatch(out)
	if m == nil {
		return 0, fmt.Errorf("ask PostgreSQL for its version: unexpected output %q", strings.TrimSpace(string(out)))
	}
	major, _ := strconv.Atoi(string(m[1]))
	if major < pgrepl.MinMajor {
		return 0, fmt.Errorf("PostgreSQL in %s is version %d; %d or newer is needed", bin, major, pgrepl.MinMajor)
	}
	return major, nil
}

// traversable returns an error if PostgreSQL's user cannot reach dir. dir need not exist yet.
func traversable(dir string) error {
	cred, err := PostgresCredential()
	if err != nil || cred == nil {
		return err
	}
	for up := dir; ; up = filepath.Dir(up) {
		info, err := os.Stat(up)
		if err == nil && !canEnter(info, cred.Uid, append(slices.Clone(cred.Groups), cred.Gid)) {
			return fmt.Errorf("%w: PostgreSQL runs as user %s, which cannot enter %s; choose another --dir, or 'chmod o+x %s'",
				ErrUsage, postgresUser(), up, up)
		}
		if up == filepath.Dir(up) {
			return nil
		}
	}
}
