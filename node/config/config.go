// Package config reads a host's understudy.yaml, and defines its paths and ports.
package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"time"

	"github.com/goccy/go-yaml"

	"github.com/understudy-ha/understudy/cluster"
)

// Config is understudy.yaml, the settings of this host. Settings that all members share are options
// of the cluster.
type Config struct {
	Node     Node      `yaml:"node"`
	Postgres Postgres  `yaml:"postgres"`
	Services Services  `yaml:"services"`
	Files    []Folder  `yaml:"files"`
	Etc      []EtcPath `yaml:"config,omitempty"`
	Status   Status    `yaml:"status"`
	API      API       `yaml:"api"`

	Alerts    Alerts    `yaml:"alerts,omitempty"`
	Dashboard Dashboard `yaml:"dashboard"`
	Backup    *Backup   `yaml:"backup,omitempty"` // nil: no backups

	Jobs         Jobs   `yaml:"jobs,omitempty"`
	JobsDatabase string `yaml:"jobs_database,omitempty"` // holds the queue

	Address        Address `yaml:"address,omitempty"`         // held by the active node
	AddressCommand string  `yaml:"address_command,omitempty"` // moves Address where ARP and NDP cannot
}

// Node identifies this host in the cluster. Name and Address are optional: cluster start and
// cluster join also take them as flags.
type Node struct {
	Name    string       `yaml:"name"`
	Address string       `yaml:"address"` // IP
	Kind    cluster.Kind `yaml:"kind"`
}

// Postgres locates the PostgreSQL server that understudy manages on this host.
type Postgres struct {
	BinDir     string            `yaml:"bin_dir"`     // holds postgres, pg_basebackup, pg_rewind
	DataDir    string            `yaml:"data_dir"`    // PGDATA
	ConfigFile string            `yaml:"config_file"` // postgresql.conf; must include conf.d
	Port       int               `yaml:"port"`
	User       string            `yaml:"user"` // the system user that PostgreSQL runs as
	Unit       string            `yaml:"unit"` // the unit that runs it
	Parameters map[string]string `yaml:"parameters"`
	Detected   Detected          `yaml:"-"`

	CloneMBPerSecond float64 `yaml:"clone_mb_per_second"` // 0 is no limit
}

// Folder is a directory of files that all members hold.
type Folder struct {
	Path   string   `yaml:"path"`
	Ignore []string `yaml:"ignore"` // Syncthing's ignore patterns
	// AllowMassRemoval lets any removal reach the other nodes without a confirmation.
	AllowMassRemoval bool `yaml:"allow_mass_removal"`
}

// Status configures the plain HTTP port for load balancers.
type Status struct {
	Listen        string   `yaml:"listen"`          // host:port; no host: the node's address
	Paths         []string `yaml:"paths"`           // aliases of /status
	BasicAuthFile string   `yaml:"basic_auth_file"` // holds user:password; empty: no password
}

// API configures the HTTPS port for other nodes and operators.
type API struct {
	Listen string `yaml:"listen"` // host:port; no host: the node's address
}

// Defaults returns the default configuration. Load adds PostgreSQL's paths and unit.
func Defaults() Config {
	return Config{
		Node:     Node{Kind: cluster.Manager},
		Postgres: Postgres{Port: 5432, User: "postgres"},
		Services: Services{Manager: "systemd"},
		Status:   Status{Listen: ":8008"},
		API:      API{Listen: ":8009"},

		Dashboard: Dashboard{Listen: ":8010"},
	}
}

// Load reads root/etc/understudy/understudy.yaml on top of the defaults. An unknown key or a value
// of the wrong type is an error that names its line. If the file is missing, the error wraps
// fs.ErrNotExist.
func Load(root string) (Config, error) { return LoadFor(root, 0) }

// LoadFor is Load for a host that is bound to a major version of PostgreSQL. 0 detects the version.
func LoadFor(root string, postgres int) (Config, error) {
	file := Paths(root).Config
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return Config{}, fmt.Errorf("read configuration: %w; the host must be prepared first, see docs/guides/install.md", err)
	}
	if err != nil {
		return Config{}, fmt.Errorf("read configuration: %w", err)
	}
	c, err := parse(text, root, postgres)
	if err != nil {
		return Config{}, fmt.Errorf("configuration %s: %w", file, err)
	}
	c.rebase(root)
	return c, nil
}

// withoutSecrets names the place of a YAML error, its key, and a short value. The parser would
// quote the lines around it, which may hold a webhook's URL.
func withoutSecrets(err error) error {
	text := yaml.FormatError(err, false, false)
	var at yaml.Error
	if errors.As(err, &at) && at.GetToken() != nil {
		if colon := at.GetToken().Prev; colon != nil && colon.Value == ":" && colon.Prev != nil {
			value := at.GetToken().Value
			if len(value) > 12 {
				value = "..."
			}
			text += fmt.Sprintf(", at '%s: %s'", colon.Prev.Value, value)
		}
	}
	return errors.New(afterScheme.ReplaceAllString(text, "://..."))
}

// afterScheme matches the rest of a URL that an error quotes as a key or as a value.
var afterScheme = regexp.MustCompile(`://[^\s"]+`)

func parse(text []byte, root string, postgres int) (Config, error) {
	c := Defaults()
	if err := yaml.UnmarshalWithOptions(text, &c, yaml.Strict()); err != nil {
		return c, withoutSecrets(err)
	}
	c.Postgres.complete(root, postgres)
	if err := c.Services.complete(); err != nil {
		return c, err
	}
	if len(c.Jobs) > 0 {
		c.JobsDatabase = cmp.Or(c.JobsDatabase, "postgres")
	}
	if err := cmp.Or(c.Alerts.complete(), c.Jobs.complete()); err != nil {
		return c, err
	}
	if c.Backup != nil {
		if err := c.Backup.complete(c.Files); err != nil {
			return c, err
		}
	}
	return c, c.validate()
}

func (c *Config) validate() error {
	if c.Node.Name != "" {
		if err := cluster.CheckName(c.Node.Name); err != nil {
			return fmt.Errorf("node.name: %w", err)
		}
	}
	if c.Node.Address != "" {
		if err := cluster.CheckAddress(c.Node.Address); err != nil {
			return fmt.Errorf("node.address: %w", err)
		}
	}
	if err := c.Node.Kind.Check(); err != nil {
		return fmt.Errorf("node.kind: %w", err)
	}
	if m := c.Services.Manager; m != "systemd" && m != "exec" {
		return fmt.Errorf("services.manager: %q is neither systemd nor exec", m)
	}
	for key, listen := range map[string]string{"status.listen": c.Status.Listen, "api.listen": c.API.Listen, "dashboard.listen": c.Dashboard.Listen} {
		if _, err := port(listen); err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
	}
	if p := c.Postgres.Port; c.Node.Kind == cluster.Manager && (p < 1 || p > 65535) {
		return fmt.Errorf("postgres.port: %d is not a port", p)
	}
	if r := c.Postgres.CloneMBPerSecond; r != 0 && !(r >= 0.1 && r <= 1024) { // pg_basebackup takes 32 kB to 1024 MB
		return fmt.Errorf("postgres.clone_mb_per_second: %v is neither 0 nor between 0.1 and 1024", r)
	}
	if (c.Dashboard.CertFile == "") != (c.Dashboard.KeyFile == "") {
		return errors.New("dashboard needs both cert_file and key_file, or neither")
	}
	if err := c.checkAddress(); err != nil {
		return err
	}
	if err := c.checkFolders(); err != nil {
		return err
	}
	return c.checkEtc()
}

// checkFolders rejects folders that overlap each other or this host's own state, and those that
// PrivateTmp hides from the daemons.
func (c *Config) checkFolders() error {
	l := Paths("/")
	taken := []string{filepath.Dir(l.Config), l.State, l.Run, l.Log, l.configState(), l.Restore(), filepath.Join("/", c.Postgres.DataDir)}
	for _, f := range c.Files {
		path := cluster.FilePath(filepath.Clean(f.Path))
		if !filepath.IsAbs(f.Path) || path == "/" {
			return fmt.Errorf("files: %q is not the absolute path of a folder below /", f.Path)
		}
		for _, tmp := range []cluster.FilePath{"/tmp", "/var/tmp"} {
			if tmp.Contains(path) {
				return fmt.Errorf("files: file-sync cannot see %s, because its unit has a private %s; "+
					"move the folder, for example to /srv", path, tmp)
			}
		}
		for _, other := range taken {
			if other := cluster.FilePath(filepath.Clean(other)); path.Contains(other) || other.Contains(path) {
				return fmt.Errorf("files: %s overlaps %s; name a folder that holds only the application's files, once", path, other)
			}
		}
		taken = append(taken, f.Path)
	}
	return nil
}

// rebase moves the host's paths under root, except for PostgreSQL's binaries and the repository.
func (c *Config) rebase(root string) {
	files := []*string{&c.Postgres.DataDir, &c.Postgres.ConfigFile, &c.Status.BasicAuthFile, &c.Dashboard.CertFile, &c.Dashboard.KeyFile}
	if b := c.Backup; b != nil {
		files = append(files, &b.KeyFile, &b.S3CredentialsFile, &b.S3CAFile)
	}
	for _, p := range append(files, c.Alerts.secretFiles()...) {
		if *p != "" {
			*p = filepath.Join(root, *p)
		}
	}
	for i := range c.Files {
		c.Files[i].Path = filepath.Join(root, c.Files[i].Path)
	}
}

func port(listen string) (int, error) {
	_, p, err := net.SplitHostPort(listen)
	if err != nil {
		return 0, err
	}
	n, err := strconv.Atoi(p)
	if err != nil || n < 1 || n > 65535 {
		return 0, fmt.Errorf("%q is not a port", p)
	}
	return n, nil
}

// StatusPort returns the port of /status.
func (c Config) StatusPort() int { p, _ := port(c.Status.Listen); return p }

// APIPort returns the port of the API.
func (c Config) APIPort() int { p, _ := port(c.API.Listen); return p }

// DashboardPort returns the port of the dashboard.
func (c Config) DashboardPort() int { p, _ := port(c.Dashboard.Listen); return p }

// ListenOn adds the node's address to a listen setting that has only a port.
func ListenOn(address, listen string) string {
	host, p, _ := net.SplitHostPort(listen)
	if host == "" {
		host = address
	}
	return net.JoinHostPort(host, p)
}

// FileSyncPort is the port on which file-sync listens.
const FileSyncPort = 22000

// StaleAfter is the age at which a report in the run directory counts as unknown.
const StaleAfter = 10 * time.Second
