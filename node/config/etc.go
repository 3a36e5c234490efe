package config

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"github.com/understudy-ha/understudy/cluster"
)

// EtcPath is a file or a folder under /etc that follows the active node's.
type EtcPath struct {
	Path    string   `yaml:"path"`    // stays the same under any root
	Reload  []string `yaml:"reload"`  // units to reload after understudy has changed the files
	Restart []string `yaml:"restart"` // units to restart
}

// Units returns the units that must learn of a change.
func (p EtcPath) Units() []string { return slices.Concat(p.Reload, p.Restart) }

// reservedEtc lists what must not follow another host, by the reason. The names are below /etc.
var reservedEtc = map[string]string{
	"understudy manages it":          "understudy",
	"it is PostgreSQL's":             "postgresql postgresql-common",
	"it identifies this host":        "hostname hosts machine-id ssh",
	"it holds this host's network":   "network netplan NetworkManager resolv.conf",
	"it holds this host's disks":     "fstab crypttab mtab",
	"it holds this host's accounts":  "passwd passwd- shadow shadow- group group- gshadow gshadow- subuid subgid nsswitch.conf",
	"it decides who may act as root": "sudoers sudoers.d pam.d security polkit-1 dbus-1 ld.so.preload ld.so.conf ld.so.conf.d ld.so.cache",
	"it decides what runs at boot":   "systemd",
}

// ReservedEtc returns the paths that config: must not overlap, each with the reason.
func (c Config) ReservedEtc() map[string]string {
	reserved := map[string]string{}
	for why, names := range reservedEtc {
		for name := range strings.FieldsSeq(names) {
			reserved["/etc/"+name] = why
		}
	}
	for _, path := range []string{filepath.Dir(c.Postgres.ConfigFile), c.Postgres.DataDir} {
		if path = filepath.Clean(path); strings.HasPrefix(path, "/etc/") {
			reserved[path] = "it is PostgreSQL's"
		}
	}
	return reserved
}

// checkEtc rejects paths and units that cannot work. It drops a slash at the end of a path, and
// completes the names of the units.
func (c *Config) checkEtc() error {
	taken := c.ReservedEtc()
	taken[filepath.Clean(c.Postgres.ConfigFile)] = "it is PostgreSQL's"
	for _, f := range c.Files {
		taken[filepath.Clean(f.Path)] = "files: lists it"
	}
	for i, p := range c.Etc {
		path := strings.TrimSuffix(p.Path, "/")
		if !strings.HasPrefix(path, "/etc/") || path != filepath.Clean(path) {
			return fmt.Errorf("config: %q is not the plain path of a file or folder below /etc; list other folders under files:", p.Path)
		}
		if strings.ContainsAny(path, `*?[$\`) || strings.ContainsFunc(path, unicode.IsControl) {
			return fmt.Errorf("config: %q has a pattern or a special character; name each file, or their folder", p.Path)
		}
		for other, why := range taken {
			if a, b := cluster.FilePath(path), cluster.FilePath(other); a.Contains(b) || b.Contains(a) {
				return fmt.Errorf("config: %s overlaps %s, and %s; name only the application's own files, once", path, other, why)
			}
		}
		for _, unit := range p.Units() {
			name := strings.TrimSuffix(unit, ".service")
			if name == "" || strings.HasPrefix(name, "understudy-") || name == "postgresql" || name == strings.TrimSuffix(c.Postgres.Unit, ".service") {
				return fmt.Errorf("config: %s cannot reload or restart %q; name a unit of the application", path, unit)
			}
		}
		completeUnitNames(p.Reload, p.Restart)
		c.Etc[i].Path, taken[path] = path, "config: lists it already"
	}
	return nil
}
