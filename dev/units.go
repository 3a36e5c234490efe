package dev

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/example/notes/units"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services/unitfile"
)

// writeUnits writes the packaged unit files unchanged. Each gets a drop-in, dev.conf, with this
// node's folder, binaries and users.
func writeUnits(spec NodeSpec, major int) error {
	texts := make(map[string]string)
	for _, name := range packaging.Daemons() {
		text, err := packaging.Unit(name)
		if err != nil {
			return err
		}
		texts[name] = text
	}
	payload := []string{units.Web}
	if spec.Kind != cluster.Runner {
		guard, err := packaging.Unit(packaging.PostgresDropIn)
		if err != nil {
			return err
		}
		texts[PostgresUnit] = "[Install]\nWantedBy=multi-user.target\n\n" + guard
		payload = append(payload, units.Worker)
	}
	for _, name := range payload {
		text, err := units.Files.ReadFile(name)
		if err != nil {
			return fmt.Errorf("read unit file: %w", err)
		}
		texts[name] = string(text)
	}
	dir := config.Paths(spec.Root).Units
	for name, text := range texts {
		u, err := unitfile.Parse(name, text)
		if err != nil {
			return err
		}
		if err := os.MkdirAll(filepath.Join(dir, name+".d"), 0o755); err != nil {
			return fmt.Errorf("write unit file: %w", err)
		}
		if err := replaceFile(filepath.Join(dir, name), text); err != nil {
			return err
		}
		if err := replaceFile(filepath.Join(dir, name+".d", "dev.conf"), override(spec, major, u)); err != nil {
			return err
		}
	}
	return nil
}

// override returns the drop-in that adapts a packaged unit to a dev node.
func override(spec NodeSpec, major int, u unitfile.Unit) string {
	var b strings.Builder
	line := func(name, value string) { fmt.Fprintf(&b, "%s=%s\n", name, value) }
	b.WriteString("# Written by understudy dev.\n[Unit]\n")
	if len(u.Conditions) > 0 {
		line("ConditionPathExists", "")
	}
	for _, c := range u.Conditions {
		not := ""
		if c.Not {
			not = "!"
		}
		line("ConditionPathExists", not+relocate(spec, major, c.Path))
	}
	b.WriteString("[Service]\n")
	// Only PostgreSQL needs its own user.
	if u.Name != PostgresUnit {
		line("User", "")
		line("Group", "")
	}
	if len(u.StartPre) > 0 {
		line("ExecStartPre", "")
	}
	for _, c := range u.StartPre {
		if c.AsRoot {
			continue // sets up polkit, which dev mode does not use
		}
		line("ExecStartPre", relocateCommand(spec, major, c))
	}
	if len(u.StopPost) > 0 {
		line("ExecStopPost", "")
	}
	for _, c := range u.StopPost {
		line("ExecStopPost", relocateCommand(spec, major, c))
	}
	line("ExecStart", "")
	line("ExecStart", relocateCommand(spec, major, u.Start))
	if strings.HasPrefix(u.Name, "notes-") {
		line("Environment", "")
		line("Environment", "NOTES_LISTEN="+spec.Address+":"+strconv.Itoa(PortNotes))
		line("Environment", unitfile.Quote("NOTES_DATABASE="+database(spec)))
		line("Environment", unitfile.Quote("NOTES_FILES="+filepath.Join(spec.Root, NotesFiles)))
		line("Environment", "NOTES_FILES_WAIT=http://"+spec.Address+":"+strconv.Itoa(config.Defaults().StatusPort())+"/files/wait")
	}
	return b.String()
}

func relocateCommand(spec NodeSpec, major int, c unitfile.Command) string {
	argv := make([]string, len(c.Argv))
	for i, word := range c.Argv {
		argv[i] = relocate(spec, major, word)
	}
	if strings.HasPrefix(c.Argv[0], hostDaemons) && c.Argv[0] != hostConsul {
		argv = append(argv, "--root", spec.Root)
	}
	line := unitfile.Join(argv)
	if c.IgnoreFailure {
		line = "-" + line
	}
	return line
}

// The paths of the binaries on a real host.
const (
	hostDaemons  = "/usr/lib/understudy/"
	hostConsul   = hostDaemons + "consul"
	hostNotes    = "/usr/bin/notes"
	hostPostgres = "/usr/lib/postgresql/15/bin/"
)

// relocate maps a path on a real host to the node's. The path may follow a "=".
func relocate(spec NodeSpec, major int, word string) string {
	if name, path, ok := strings.Cut(word, "="); ok && strings.HasPrefix(path, "/") {
		return name + "=" + relocate(spec, major, path)
	}
	switch word {
	case hostConsul:
		return spec.Consul
	case hostNotes:
		return filepath.Join(spec.Bin, "notes")
	}
	if name, ok := strings.CutPrefix(word, hostDaemons); ok {
		return filepath.Join(spec.Bin, name)
	}
	if name, ok := strings.CutPrefix(word, hostPostgres); ok {
		return filepath.Join(spec.PostgresBin, name)
	}
	for _, top := range []string{"/etc/", "/var/", "/run/"} {
		if strings.HasPrefix(word, top) {
			return filepath.Join(spec.Root, strings.Replace(word, "/postgresql/15/", "/postgresql/"+strconv.Itoa(major)+"/", 1))
		}
	}
	return word
}

// dsn returns a superuser connection string. A client uses the first suitable address.
func dsn(addresses ...string) string {
	hosts := make([]string, len(addresses))
	for i, a := range addresses {
		hosts[i] = a + ":" + strconv.Itoa(PortPostgres)
	}
	return "postgresql://postgres@" + strings.Join(hosts, ",") + "/postgres"
}

// database returns the example application's connection string. A runner connects to a standby,
// because files written on a runner are not replicated.
func database(spec NodeSpec) string {
	if spec.Kind == cluster.Runner {
		return dsn(spec.Managers...) + "?target_session_attrs=standby"
	}
	return dsn(spec.Address)
}
