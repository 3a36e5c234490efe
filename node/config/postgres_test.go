package config

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

func TestDetectPostgres(t *testing.T) {
	const usual, other = "port = 5432\t# (change requires restart)\n", "#port = 5432\nport = '5433'\n"
	for name, c := range map[string]struct {
		databases    map[int]string // postgresql.conf by version
		yaml         string
		member, want int
		doubt        bool
	}{
		"no database":                {want: InstalledPostgres()},
		"Debian 12":                  {databases: map[int]string{15: usual}, want: 15},
		"Debian 13":                  {databases: map[int]string{17: usual}, want: 17},
		"one on another port":        {databases: map[int]string{17: other}, want: 17},
		"after the upgrade of hosts": {databases: map[int]string{15: "", 17: other}, want: 15},
		"after pg_upgradecluster":    {databases: map[int]string{15: other, 17: usual}, want: 17},
		"chosen by its port":         {databases: map[int]string{15: usual, 17: other}, yaml: "postgres: {port: 5433}", want: 17},
		"two on the port":            {databases: map[int]string{15: usual, 17: usual}, want: 15, doubt: true},
		"none on the port":           {databases: map[int]string{15: other, 17: other}, want: 15, doubt: true},
		"a member keeps its version": {databases: map[int]string{15: other, 17: usual}, member: 15, want: 15},
		"also if that is gone":       {databases: map[int]string{17: usual}, member: 15, want: 15},
	} {
		root := t.TempDir()
		write(t, Paths(root).Config, c.yaml+"\nnode: {name: alpha}\n")
		for version, text := range c.databases {
			write(t, filepath.Join(root, DebianPostgres(version).ConfigFile), text)
		}
		conf, err := LoadFor(root, c.member)
		if err != nil {
			t.Fatal(err)
		}
		p := conf.Postgres
		got := fmt.Sprint(p.BinDir, p.DataDir, p.ConfigFile, p.Unit)
		want := fmt.Sprintf("/usr/lib/postgresql/%[1]d/bin%[2]s/var/lib/postgresql/%[1]d/main"+
			"%[2]s/etc/postgresql/%[1]d/main/postgresql.confpostgresql@%[1]d-main.service", c.want, root)
		if got != want || (p.Detected.Doubt != nil) != c.doubt {
			t.Errorf("%s: got %+v, want version %d", name, p, c.want)
		}
	}
}

func TestSettingsWinOverDetection(t *testing.T) {
	c, root, err := load(t, "postgres: {data_dir: /srv/db}\n")
	if p := c.Postgres; err != nil || p.DataDir != filepath.Join(root, "srv/db") || p.Unit != DebianPostgres(InstalledPostgres()).Unit {
		t.Errorf("with a data directory: %+v, %v", p, err)
	}
	c, _, err = load(t, "postgres: {bin_dir: /b, data_dir: /d, config_file: /c, unit: u}\n")
	if p := c.Postgres; err != nil || p.Detected.Version != 0 {
		t.Errorf("with all settings: %+v, %v", p, err)
	}
}

func write(t *testing.T, file, text string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

// PostgreSQL's user can replace its configuration with a FIFO, or with a link to /dev/zero.
func TestDetectionReadsOnlyRegularFiles(t *testing.T) {
	root := t.TempDir()
	file := filepath.Join(root, DebianPostgres(15).ConfigFile)
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), syscall.Mkfifo(file, 0o600)); err != nil {
		t.Fatal(err)
	}
	done := make(chan map[int]int, 1)
	go func() { done <- databasePorts(root) }()
	select {
	case <-done:
	case <-time.After(10 * time.Second):
		t.Fatal("the detection waits for a FIFO")
	}
}

// Root runs the detection. A socket stands in for a device, because any attempt to open it fails.
func TestDetectionOpensNoDevice(t *testing.T) {
	dir := t.TempDir()
	file, device := filepath.Join(dir, "postgresql.conf"), filepath.Join(dir, "device")
	if err := errors.Join(syscall.Mknod(device, syscall.S_IFSOCK|0o600, 0), os.Symlink(device, file)); err != nil {
		t.Fatal(err)
	}
	if _, err := readSettings(file); err != nil {
		t.Errorf("the detection tries to open what the link leads to: %v", err)
	}
}
