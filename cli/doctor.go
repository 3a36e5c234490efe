package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"syscall"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
	"github.com/understudy-ha/understudy/watcher"
)

func doctorCommand() *urfave.Command {
	return &urfave.Command{
		Name: "doctor", Usage: "look for known problems on this host and in the cluster, and say what to do; exit code 1 if there are any",
		UsageText: "understudy doctor [--json]\n\n" +
			"On a host that is not a member, it checks what 'cluster start' and 'join' need.\n\nexample: understudy doctor",
		Flags:  []urfave.Flag{jsonFlag()},
		Action: runDoctor,
	}
}

// finding is one line of doctor.
type finding struct {
	Result string `json:"result"` // ok, advice, warning or critical
	Text   string `json:"text"`
	Remedy string `json:"remedy,omitempty"`
}

func runDoctor(c *urfave.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	findings := examine(c)
	if err := show(c, findings, func(w io.Writer) { printFindings(w, findings) }); err != nil {
		return err
	}
	if problems := slices.DeleteFunc(findings, func(f finding) bool { return f.Result == "ok" || f.Result == "advice" }); len(problems) > 0 {
		return fmt.Errorf("found %s", cluster.Plural(len(problems), "problem"))
	}
	return nil
}

func printFindings(w io.Writer, findings []finding) {
	for _, f := range findings {
		if f.Remedy != "" {
			f.Text += ". " + f.Remedy
		}
		fmt.Fprintf(w, "%-9s %s\n", f.Result, f.Text)
	}
}

// examine goes from the host to the cluster. It stops where it cannot look further.
func examine(c *urfave.Context) []finding {
	h, err := openHost(c)
	findings := outcome("understudy.yaml is valid", err)
	if err != nil {
		return findings
	}
	for _, warning := range []string{mappedWarning(h), mountedWarning(h), attributesWarning(h)} {
		if warning != "" {
			findings = append(findings, finding{Result: string(health.Warning), Text: warning + "."})
		}
	}
	if h.Record.Node.Name == "" {
		err := membership.Preflight(c.Context, h)
		findings = append(findings, outcome("this host can start or join a cluster", err)...)
		if err != nil || h.Record.Node.Kind != cluster.Manager {
			return findings
		}
		if err := membership.CheckUnlogged(c.Context, h); errors.Is(err, membership.ErrUnlogged) {
			findings = append(findings, finding{Result: "advice", Text: "'cluster start' would refuse: " + err.Error() + "."})
		}
		return findings
	}
	if h.Record.Member && !h.Record.Removed {
		if err := checkOwnAddress(h.Record.Node); err != nil { // the daemons fail too, and must not be started on a clone
			return append(findings, outcome("", err)...)
		}
		if err := h.CheckOwnCertificate(); err != nil {
			return append(findings, outcome("", err)...)
		}
		findings = append(findings, outcome("this host's daemons run", checkDaemons(c.Context, h))...)
		findings = append(findings, checkRunDir(h.Layout.Run)...)
		findings = append(findings, outcome("systemd does not start the application by itself", membership.CheckUnits(c.Context, h))...)
		findings = append(findings, checkDependencies(c.Context, h)...)
		findings = append(findings, checkConfigLinks(h)...)
		findings = append(findings, judgeLandlock(h, command.HasLandlock())...)
		findings = append(findings, checkRepositoryMount(h, unix.Statfs)...)
		for _, warning := range []string{walRoomWarning(c.Context, h), unloggedWarning(c.Context, h)} {
			if warning != "" {
				findings = append(findings, finding{Result: "advice", Text: warning + "."})
			}
		}
	}
	m, err := openMember(c)
	if err != nil {
		return append(findings, outcome("", err)...)
	}
	defer m.close()
	o, err := m.overviewForAlarms(c.Context)
	if err != nil {
		return append(findings, outcome("", err)...)
	}
	if self := h.Record.Node; self.Kind == cluster.Manager {
		findings = append(findings, judgePings(watcher.PingOutside(c.Context, self, o.snapshot.View.Options(self.Name)))...)
	}
	return append(findings, diagnose(o.snapshot)...)
}

// judgePings returns a finding for the hosts that decide whether this one is isolated, unless the
// result is unknown.
func judgePings(hosts []netip.Addr, reached cluster.Tri) []finding {
	switch reached {
	case cluster.Yes:
		return outcome(fmt.Sprintf("this host gets an answer when it pings %v", hosts), nil)
	case cluster.No:
		return []finding{{
			Result: string(health.Warning),
			Text:   fmt.Sprintf("this host gets no answer when it pings %v, so it counts as isolated and does not take over when it is alone", hosts),
			Remedy: "Allow ICMP echo, or set the option ping_targets to hosts that answer.",
		}}
	}
	return nil
}

// checkRunDir returns a finding if the daemons cannot write their reports to dir.
func checkRunDir(dir string) []finding {
	var fs syscall.Statfs_t
	if syscall.Statfs(dir, &fs) != nil || (fs.Blocks == 0 || fs.Bavail > 0) && (fs.Files == 0 || fs.Ffree > 0) { // zero means no limit
		return nil
	}
	return []finding{{
		Result: string(health.Critical),
		Text:   "the file system of " + dir + " is full, so this host's daemons cannot write their reports and seem not to run",
		Remedy: "Free some space there. 'du -x /run' shows what uses it.",
	}}
}

// judgeLandlock returns a finding for a host that makes backups. restic runs there even without
// folders, because it saves the host's configuration.
func judgeLandlock(h *node.Host, hasLandlock bool) []finding {
	switch {
	case h.Record.Node.Kind != cluster.Manager || h.Config.Backup == nil:
		return nil
	case hasLandlock:
		return outcome("this host has Landlock, which confines the backups of files", nil)
	}
	return []finding{{
		Result: string(health.Warning),
		Text: "this host has no Landlock, so the application's user or a database superuser can get any file of the host into a backup; " +
			"if the repository is a directory, that superuser can also make restic rename files, and may become root; " +
			"and whoever shares that directory can delete the database through a link, unless it is mounted with nosymfollow",
		Remedy: "Boot a kernel that lists landlock in /sys/kernel/security/lsm, such as Debian's. " +
			"In a container, also allow the system calls landlock_*.",
	}}
}

// checkDependencies returns advice for each unit of the application that starts PostgreSQL, and for
// each leader unit that runs Docker.
func checkDependencies(ctx context.Context, h *node.Host) (findings []finding) {
	if !h.Record.Node.Kind.HasDatabase() {
		return nil
	}
	units := h.Units()
	for _, unit := range h.Config.Services.Units() {
		d, _ := units.Definition(ctx, unit) // CheckUnits reports an error
		findings = append(findings, judgeDependencies(unit, d.Wants, h.Config.Postgres.Unit)...)
		if slices.Contains(h.Config.Services.Leader, unit) {
			findings = append(findings, judgeDocker(unit, d)...)
		}
	}
	return findings
}

// judgeDocker returns advice for a leader unit whose containers Docker may start by itself.
// CheckUnits sees only the containers that exist, and a standby may have none.
func judgeDocker(unit string, d services.Definition) []finding {
	if !d.RunsDocker() {
		return nil
	}
	return []finding{{
		Result: "advice",
		Text:   "the leader unit " + unit + " runs Docker. After a crash, a container with a restart policy runs on a standby too, unnoticed",
		Remedy: `Give its containers no restart policy; see "Containers" in docs/guides/services.md.`,
	}}
}

// judgeDependencies also looks for Debian's postgresql.service, which starts every server.
func judgeDependencies(unit string, wants []string, postgres string) []finding {
	if !slices.Contains(wants, cluster.UnitName(postgres)) && !slices.Contains(wants, "postgresql.service") {
		return nil
	}
	return []finding{{
		Result: "advice",
		Text: "each start of " + unit + " also starts PostgreSQL, even in a pause. " +
			"Before you stop PostgreSQL, switch maintenance on and stop that unit.",
	}}
}

// outcome returns one finding for each line of err, or a good one.
func outcome(good string, err error) (findings []finding) {
	if err == nil {
		return []finding{{Result: "ok", Text: good}}
	}
	for line := range strings.Lines(err.Error()) {
		findings = append(findings, finding{Result: string(health.Critical), Text: strings.TrimSuffix(line, "\n")})
	}
	return findings
}

// checkDaemons reports a missing drop-in alone, because the daemons cannot start without it.
func checkDaemons(ctx context.Context, h *node.Host) error {
	if err := h.CheckPostgresManaged(); err != nil && h.Record.Node.Kind.HasDatabase() {
		return err
	}
	var problems []error
	units := h.Units()
	for _, unit := range packaging.DaemonsOf(h.Record.Node.Kind) {
		switch s, err := units.State(ctx, unit); {
		case err != nil:
			problems = append(problems, err)
		case s.Queued && s.Sub == services.SubDead:
			problems = append(problems, fmt.Errorf("%s waits for another unit, such as a mount; "+
				"see 'systemctl list-jobs'", unit))
		case s.Active != cluster.Yes:
			problems = append(problems, fmt.Errorf("%s does not run; see 'journalctl -u %[1]s', then 'systemctl enable --now %[1]s'", unit))
		}
	}
	return errors.Join(problems...)
}

// diagnose returns a line for each kind of alarm, and then the advice.
func diagnose(s health.Snapshot) (findings []finding) {
	alarms := health.Alarms(s)
	for _, rule := range health.Kinds() {
		before := len(findings)
		for _, a := range alarms {
			if a.Kind == rule.Kind {
				findings = append(findings, finding{string(a.Severity), a.Text, a.Remedy})
			}
		}
		// Without a view and an active node, the absence of an alarm proves little.
		if len(findings) == before && !s.IsStale() && s.Active() != "" {
			findings = append(findings, finding{Result: "ok", Text: rule.Good})
		}
	}
	for _, a := range health.Advice(s) {
		findings = append(findings, finding{"advice", a.Text, a.Remedy})
	}
	return findings
}
