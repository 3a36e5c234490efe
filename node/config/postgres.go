package config

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/command"
)

// oldestPostgres is the oldest supported version. It is the default on a host without PostgreSQL.
const oldestPostgres = 15

// Detected says whose paths and unit fill the gaps in the section postgres.
type Detected struct {
	Version int   // of PostgreSQL; 0 if the section has no gaps
	Doubt   error // set if Version is a guess, which start and join must not act on
}

// DebianPostgres returns the paths and the unit of Debian's database "main" of a major version.
func DebianPostgres(version int) Postgres {
	p := Defaults().Postgres
	p.BinDir = fmt.Sprintf("/usr/lib/postgresql/%d/bin", version)
	p.DataDir = fmt.Sprintf("/var/lib/postgresql/%d/main", version)
	p.ConfigFile = fmt.Sprintf("/etc/postgresql/%d/main/postgresql.conf", version)
	p.Unit = fmt.Sprintf("postgresql@%d-main.service", version)
	return p
}

// complete fills in the paths and the unit that are not set. It detects the version if that is 0.
func (p *Postgres) complete(root string, version int) {
	if p.BinDir != "" && p.DataDir != "" && p.ConfigFile != "" && p.Unit != "" {
		return
	}
	p.Detected = Detected{Version: version}
	if version == 0 {
		p.Detected = choosePostgres(databasePorts(root), InstalledPostgres(), p.Port)
	}
	debian := DebianPostgres(p.Detected.Version)
	p.BinDir, p.DataDir = cmp.Or(p.BinDir, debian.BinDir), cmp.Or(p.DataDir, debian.DataDir)
	p.ConfigFile, p.Unit = cmp.Or(p.ConfigFile, debian.ConfigFile), cmp.Or(p.Unit, debian.Unit)
}

// choosePostgres picks the only database, or the one on the wanted port, as Debian's psql does.
// ports maps the version of each database to its port. Without a database it picks the installed
// version.
func choosePostgres(ports map[int]int, installed, wanted int) Detected {
	versions := slices.Sorted(maps.Keys(ports))
	onPort := slices.DeleteFunc(slices.Clone(versions), func(v int) bool { return ports[v] != wanted })
	switch {
	case len(versions) == 0:
		return Detected{Version: installed}
	case len(versions) == 1:
		return Detected{Version: versions[0]}
	case len(onPort) == 1:
		return Detected{Version: onPort[0]}
	}
	return Detected{Version: versions[0], Doubt: fmt.Errorf(
		"this host has databases of the PostgreSQL versions %v, and %d of them use port %d; see pg_lsclusters, "+
			"and give that port only to the database that understudy should manage", versions, len(onPort), wanted)}
}

var portSetting = regexp.MustCompile(`(?m)^[ \t]*port[ \t=]+'?(\d+)`)

// databasePorts returns the port of each version's database "main".
func databasePorts(root string) map[int]int {
	ports := map[int]int{}
	for version, file := range byVersion(filepath.Join(root, "/etc/postgresql"), "main/postgresql.conf") {
		ports[version] = Defaults().Postgres.Port
		text, _ := readSettings(file) // start and join run as root, and can read it
		for _, setting := range portSetting.FindAllSubmatch(text, -1) {
			ports[version], _ = strconv.Atoi(string(setting[1]))
		}
	}
	return ports
}

// readSettings reads a file that PostgreSQL's user can replace with a link. It opens no device:
// that alone would start /dev/watchdog. Nor does it open an empty file, because /proc/kmsg looks
// like one, and blocks its reader.
func readSettings(file string) ([]byte, error) {
	place, err := os.OpenFile(file, unix.O_PATH, 0)
	if err != nil {
		return nil, err
	}
	defer place.Close()
	if info, err := place.Stat(); err != nil || !info.Mode().IsRegular() || info.Size() == 0 {
		return nil, err
	}
	return command.ReadRegular(fmt.Sprint("/proc/self/fd/", place.Fd()))
}

// InstalledPostgres returns the newest major version whose server Debian has installed, or the
// oldest supported version.
func InstalledPostgres() int {
	newest := oldestPostgres
	for version := range byVersion("/usr/lib/postgresql", "bin/postgres") {
		newest = max(newest, version)
	}
	return newest
}

// byVersion returns the existing files dir/VERSION/name.
func byVersion(dir, name string) map[int]string {
	files := map[int]string{}
	entries, _ := os.ReadDir(dir) // a host may have no PostgreSQL
	for _, e := range entries {
		file := filepath.Join(dir, e.Name(), name)
		version, notVersion := strconv.Atoi(e.Name())
		if _, err := os.Stat(file); err == nil && notVersion == nil {
			files[version] = file
		}
	}
	return files
}
