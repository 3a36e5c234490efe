package packaging

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// systemd-analyze rates the exposure of each unit. 10 means unrestricted.
func TestUnitsAreConfined(t *testing.T) {
	const most = 2.0
	level := regexp.MustCompile(`Overall exposure level for .*: ([0-9.]+) `)
	for _, name := range append(Daemons(), "understudy-check-commands@.service") {
		text, err := Unit(name)
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), strings.Replace(name, "@.", "@nobody.", 1))
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		out, err := exec.Command("systemd-analyze", "security", "--offline=true", "--no-pager", file).CombinedOutput()
		found := level.FindSubmatch(out)
		if err != nil || found == nil {
			t.Fatalf("%s: %v: %s", name, err, out)
		}
		if got, err := strconv.ParseFloat(string(found[1]), 64); err != nil || got > most {
			t.Errorf("%s: %s, want at most %.1f:\n%s", name, found[1], most, out)
		}
	}
}

// PostgreSQL's user can raise a soft limit, and a core dump would hold the keys.
func TestBackupRunnerDumpsNoCore(t *testing.T) {
	if text, err := Unit("understudy-backup-runner.service"); err != nil || !strings.Contains(text, "\nLimitCORE=0\n") {
		t.Errorf("the unit lacks LimitCORE=0: %v", err)
	}
}

// ProtectSystem=strict leaves /run writable in our sandboxes. A daemon that overrides permissions
// could add a drop-in there, also through /proc/PID/root of another process of its user. Consul
// could replace PostgreSQL's socket.
func TestRunIsReadOnly(t *testing.T) {
	for file, text := range readAll(t, "systemd/*.service") {
		couldWrite := strings.Contains(text, "\nGroup=understudy\n")
		if couldWrite && !strings.Contains(text, "\nReadOnlyPaths=/run -/dev/shm\n") {
			t.Errorf("%s can write to /run or /dev/shm", file)
		}
	}
}

// A daemon could put a key for ssh into its home, and log in outside its sandbox. sshd forwards
// ports and sockets even for a user without a shell.
func TestDaemonsHaveNoHome(t *testing.T) {
	for file, text := range readAll(t, "sysusers.d/*") {
		if line := regexp.MustCompile(`(?m)^u .* /.*$`).FindString(text); line != "" {
			t.Errorf("%s: %s", file, line)
		}
	}
}

// systemd skips a unit whose condition fails at a boot, and never starts it later.
func TestConsulWaitsForTheDiskOfItsCondition(t *testing.T) {
	if text, err := Unit("understudy-consul.service"); err != nil || !strings.Contains(text, "\nRequiresMountsFor=/var/lib/understudy\n") {
		t.Errorf("the unit does not wait for /var/lib/understudy: %v", err)
	}
}

// The rule matches full unit names and allows nothing else.
func TestPolkitRule(t *testing.T) {
	rule, err := PolkitRule([]string{"postgresql@15-main.service", "notes-web.service"}, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		`(?s)"notes-web.service": \[\s*"start",\s*"stop",\s*"kill",\s*"reset-failed"\s*\]`, `(?s)"understudy-consul-watcher.service": \[\s*"stop"\s*\]`, `(?s)"postgresql@15-main.service": \[`,
		`(?s)"understudy-monitor.service": \[\s*"stop",\s*"reset-failed"\s*\]`,
		`if \(/transient/.test\(action.lookup\("polkit.message"\)\)\)\s*return polkit.Result.NO;`,
		`if \(action.id !== "org.freedesktop.systemd1.manage-units"\)\s*return polkit.Result.NO;`,
		`if \(subject.user === "understudy-consul" \|\| subject.user === "understudy-address"\)\s*return polkit.Result.NO;`,
	} {
		if !regexp.MustCompile(want).MatchString(rule) {
			t.Errorf("%s is missing:\n%s", want, rule)
		}
	}
}

// systemd follows links, as root, when it opens a path in a sandbox. Version 257 also does so when
// it gives a unit its directories. So no other user may be able to rename a part of such a path.
func TestUnitsOpenNoPathThatUsersCanReplace(t *testing.T) {
	bases := map[string]string{
		"StateDirectory": "/var/lib", "RuntimeDirectory": "/run", "LogsDirectory": "/var/log",
		"CacheDirectory": "/var/cache", "ConfigurationDirectory": "/etc",
		"ReadWritePaths": "", "BindPaths": "", "BindReadOnlyPaths": "", "ListenStream": "",
	}
	setting := regexp.MustCompile(`(?m)^(\w+)=(.*)$`)
	unsafe := usersDirectories(t)
	for file, text := range readAll(t, "systemd/*.service", "systemd/*.socket", "systemd/*.d/*") {
		for _, s := range setting.FindAllStringSubmatch(text, -1) {
			base, opens := bases[s[1]]
			for _, path := range strings.Fields(strings.ReplaceAll(s[2], ":", " ")) {
				path = filepath.Join(base, strings.TrimLeft(path, "-+"))
				if opens && slices.ContainsFunc(unsafe, func(dir string) bool { return strings.HasPrefix(path, dir+"/") }) {
					t.Errorf("%s: %s has %s, which a user other than root can replace with a link", file, s[1], path)
				}
			}
		}
	}
}

// usersDirectories returns the directories in which a user other than root can rename files.
func usersDirectories(t *testing.T) []string {
	dirs := []string{"/tmp", "/var/tmp", "/etc/postgresql", "/var/lib/postgresql", "/run/postgresql", "/var/log/postgresql"}
	entry := regexp.MustCompile(`(?m)^d +(\S+) +(\d+) +(\S+)`)
	for _, text := range readAll(t, "tmpfiles.d/*") {
		for _, e := range entry.FindAllStringSubmatch(text, -1) {
			if mode, err := strconv.ParseUint(e[2], 8, 32); err != nil || mode&0o022 != 0 || e[3] != "root" {
				dirs = append(dirs, e[1])
			}
		}
	}
	return dirs
}

// readAll returns the texts of the files that match the patterns, by their names.
func readAll(t *testing.T, patterns ...string) map[string]string {
	texts := map[string]string{}
	for _, pattern := range patterns {
		names, err := filepath.Glob(pattern)
		if err != nil || len(names) == 0 {
			t.Fatalf("no file matches %s: %v", pattern, err)
		}
		for _, name := range names {
			text, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			texts[name] = string(text)
		}
	}
	return texts
}

// "rm -rf /tmp/*" on the host deletes a unit's private /tmp, and the unit gets no new one.
func TestSocketsOutliveACleaningOfTmp(t *testing.T) {
	own := regexp.MustCompile(`\nTemporaryFileSystem=(/run/[^:]+):.*\nEnvironment=TMPDIR=(.*)\n`)
	for _, name := range []string{"understudy-postgres-helper.service", "understudy-backup-runner.service"} {
		text, err := Unit(name)
		if found := own.FindStringSubmatch(text); found == nil || found[1] != found[2] {
			t.Errorf("%s: TMPDIR is not a file system of its own: %v", name, err)
		}
	}
}

// "systemctl restart 'understudy-*'" can close a socket unit after its daemon has started again.
// systemd does not reopen it while the daemon runs, so the daemon needs the path that it has.
func TestDaemonsKeepThePathOfTheirSocket(t *testing.T) {
	for _, name := range []string{"understudy-address-keeper.socket", "understudy-postgres-helper.socket"} {
		if text, err := Unit(name); err != nil || strings.Contains(text, "\nRemoveOnStop=") {
			t.Errorf("%s deletes its path when it stops: %v", name, err)
		}
	}
}

// An operator may delete the logs to make room. That must not keep a daemon from starting.
func TestUnitsStartWithoutTheLogFolder(t *testing.T) {
	for name, text := range readAll(t, "systemd/*.service") {
		if strings.Contains(text, " /var/log/") || strings.Contains(text, "=/var/log/") {
			t.Errorf("%s needs a folder in /var/log", name)
		}
	}
}

// nfpm would take a file's mode from the checkout, and so from the umask of "git clone". logrotate
// ignores a file that its group can write.
func TestFilesOfTheCheckoutHaveAFixedMode(t *testing.T) {
	for line := range strings.Lines(readAll(t, "nfpm.yaml")["nfpm.yaml"]) {
		if strings.Contains(line, "src: packaging/") && !strings.Contains(line, "file_info: {mode: 0644}") {
			t.Errorf("no mode in %s", line)
		}
	}
}
