package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// MinMajor is the oldest supported version of PostgreSQL. Since this version, libpq verifies IP
// addresses in certificates, and pg_rewind accepts a configuration file outside the data directory.
const MinMajor = 15

// Major returns the major version of the server's binaries.
func (s *Setup) Major(ctx context.Context) (int, error) {
	out, err := s.user.Run(ctx, command.Op{Label: "ask for the version of postgresql", Argv: []string{s.cfg.bin("postgres"), "--version"}})
	if err != nil {
		return 0, err
	}
	return parseMajor(out)
}

// parseMajor parses "postgres (PostgreSQL) 15.18 (Debian ...)".
func parseMajor(out string) (int, error) {
	_, version, _ := strings.Cut(out, ") ")
	digits := strings.IndexFunc(version+" ", func(r rune) bool { return r < '0' || r > '9' })
	n, err := strconv.Atoi(version[:max(digits, 0)])
	if err != nil {
		return 0, fmt.Errorf("ask for the version of postgresql: unexpected answer %q", strings.TrimSpace(out))
	}
	return n, nil
}

// Preflight returns the preconditions that are not met. It needs neither a running server nor
// Prepare.
func (s *Setup) Preflight(ctx context.Context) []Problem {
	problems := s.binaryProblems(ctx)
	if len(problems) > 0 {
		return problems
	}
	if problems = s.folderProblems(); len(problems) > 0 {
		return problems
	}
	return s.settingProblems(ctx)
}

func (s *Setup) binaryProblems(ctx context.Context) (problems []Problem) {
	for _, name := range []string{"postgres", "pg_basebackup", "pg_rewind", "pg_controldata", "pg_waldump", "psql"} {
		if info, err := os.Stat(s.cfg.bin(name)); err != nil || info.Mode()&0o111 == 0 {
			problems = append(problems, Problem{s.cfg.bin(name) + " is missing",
				fmt.Sprintf("install PostgreSQL %d or later with its client programs, or correct postgres.bin_dir", MinMajor)})
		}
	}
	if problems != nil {
		return problems
	}
	switch major, err := s.Major(ctx); {
	case err != nil:
		problems = append(problems, Problem{err.Error(), "check that the binaries in postgres.bin_dir run"})
	case major < MinMajor:
		problems = append(problems, Problem{fmt.Sprintf("PostgreSQL %d is too old", major), fmt.Sprintf("upgrade to %d or later", MinMajor)})
	}
	return problems
}

func (s *Setup) folderProblems() (problems []Problem) {
	add := func(what, remedy string) { problems = append(problems, Problem{what, remedy}) }
	info, err := os.Lstat(s.cfg.DataDir)
	switch {
	case err != nil:
		add("the data directory "+s.cfg.DataDir+" cannot be read", "create it with initdb (on Debian: pg_createcluster), or correct postgres.data_dir")
	case info.Mode()&os.ModeSymlink != 0:
		add("the data directory "+s.cfg.DataDir+" is a symbolic link",
			"set postgres.data_dir to the directory itself: a clone is created next to it and swapped in")
	case isOtherDevice(s.cfg.DataDir):
		add("the data directory "+s.cfg.DataDir+" is a mount point", "use a folder inside of the mount: a clone is created next to it and swapped in")
	case !exists(filepath.Join(s.cfg.DataDir, "PG_VERSION")):
		add("the data directory "+s.cfg.DataDir+" is not initialised", "create it with initdb (on Debian: pg_createcluster)")
	default:
		problems = append(problems, s.ownerProblems(info)...)
	}
	if !exists(s.cfg.ConfigFile) {
		add(s.cfg.ConfigFile+" is missing", "correct postgres.config_file")
	} else if strings.HasPrefix(s.cfg.ConfigFile, s.cfg.DataDir+"/") {
		add(s.cfg.ConfigFile+" is inside the data directory", "move it out, as Debian does: a clone and a rewind would replace it")
	}
	if info, err := os.Stat(s.cfg.confDir()); err != nil || !info.IsDir() {
		add("the folder "+s.cfg.confDir()+" is missing", "create it, and put the line include_dir = 'conf.d' into "+s.cfg.ConfigFile)
	}
	for _, dir := range []string{filepath.Dir(s.cfg.DataDir), filepath.Dir(s.cfg.ConfigFile), s.cfg.confDir()} {
		if os.IsPermission(s.user.checkWritable(dir)) {
			add(s.cfg.SystemUser+" cannot write to the folder "+dir, s.cfg.chownRemedy("chown", dir))
		}
	}
	if n := len(filepath.Join(s.cfg.SocketDir, ".s.PGSQL.65535")); n > maxSocketPath {
		add("the path of the socket folder "+s.cfg.SocketDir+" is too long",
			fmt.Sprintf("use one of at most %d characters", maxSocketPath-len("/.s.PGSQL.65535")))
	}
	return problems
}

// ownerProblems checks the owner and mode that PostgreSQL needs to start. It checks only the top
// level of the data directory, and stops at the first file with another owner.
func (s *Setup) ownerProblems(dir os.FileInfo) (problems []Problem) {
	others := func(file string, info os.FileInfo) bool {
		owner := int(info.Sys().(*syscall.Stat_t).Uid)
		if owner == s.user.UID {
			return false
		}
		problems = append(problems, Problem{fmt.Sprintf("%s belongs to %s and not to %s, the user that PostgreSQL runs as",
			file, userName(owner), s.cfg.SystemUser),
			s.cfg.chownRemedy("chown -R", s.cfg.DataDir) + ", or correct postgres.user"})
		return true
	}
	if others(s.cfg.DataDir, dir) {
		return problems
	}
	if mode := dir.Mode().Perm(); mode != 0o700 && mode != 0o750 {
		problems = append(problems, Problem{fmt.Sprintf("the data directory %s has the mode %#o, which PostgreSQL refuses", s.cfg.DataDir, mode),
			fmt.Sprintf("'sudo -u %s chmod 0700 %s'", s.cfg.SystemUser, s.cfg.DataDir)})
	}
	entries, err := os.ReadDir(s.cfg.DataDir)
	if err != nil {
		return append(problems, Problem{err.Error(), "run the command as root"})
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil && others(filepath.Join(s.cfg.DataDir, e.Name()), info) {
			break
		}
	}
	return problems
}

// chownRemedy says how root gives a folder to PostgreSQL's user. That user can put a link into the
// path, also after this check. So the command enters the folder first, and checks where it is.
func (c *Config) chownRemedy(chown, dir string) string {
	dir = filepath.Clean(dir)
	for part := dir; part != filepath.Dir(part); part = filepath.Dir(part) {
		if target, err := os.Readlink(part); err == nil {
			return fmt.Sprintf("%s is a symbolic link to %q; find out who created it before you change any owner", part, target)
		}
	}
	return fmt.Sprintf(`as root, run 'cd -P %s && test "$PWD" = %[1]s && %s %s: .'`, dir, chown, c.SystemUser)
}

// userName returns a user's name, or the number if it has none.
func userName(uid int) string {
	if u, err := user.LookupId(strconv.Itoa(uid)); err == nil {
		return u.Username
	}
	return strconv.Itoa(uid)
}

// maxSocketPath is the kernel's limit for the path of a Unix socket.
const maxSocketPath = 107

func isLink(file string) bool {
	_, err := os.Readlink(file)
	return err == nil
}

// isOtherDevice reports whether dir is on another file system than its parent.
func isOtherDevice(dir string) bool {
	a, err1 := os.Stat(dir)
	b, err2 := os.Stat(filepath.Dir(dir))
	if err1 != nil || err2 != nil {
		return false
	}
	return a.Sys().(*syscall.Stat_t).Dev != b.Sys().(*syscall.Stat_t).Dev
}

func (s *Setup) settingProblems(ctx context.Context) (problems []Problem) {
	add := func(what, remedy string) { problems = append(problems, Problem{what, remedy}) }
	version, err := s.user.ReadFile(filepath.Join(s.cfg.DataDir, "PG_VERSION"))
	major, err2 := s.Major(ctx)
	if err == nil && err2 == nil && strings.TrimSpace(string(version)) != strconv.Itoa(major) {
		add(fmt.Sprintf("the data directory is from PostgreSQL %s, but the binaries are from %d", strings.TrimSpace(string(version)), major),
			"correct postgres.bin_dir, or upgrade the data directory")
	}
	if err := s.data.checkOverridden(); err != nil {
		add(err.Error(), "ALTER SYSTEM RESET that setting")
	}
	if err := s.cfg.CheckParameters(); err != nil {
		add(err.Error(), "correct postgres.parameters")
	}
	problems = append(problems, s.settings.overrides()...)
	problems = append(problems, s.settings.socketProblems(ctx)...)
	if s.data.isHalfRewound() {
		add(ErrRewinding.Error(), `replace the database with an empty one; see "Empty a host" in docs/guides/remove.md`)
	}
	if s.data.hasMovedWAL() {
		add(s.cfg.DataDir+"/pg_wal is a symbolic link or a mount point, so no check notices if its disk is full or hangs",
			"stop PostgreSQL and move the WAL into the data directory")
	}
	if links, err := os.ReadDir(filepath.Join(s.cfg.DataDir, "pg_tblspc")); err == nil && len(links) > 0 {
		add("the database has tablespaces outside of its data directory", "move their tables into pg_default: a clone cannot copy tablespaces")
	}
	if problem := s.data.linkProblem(); problem != "" {
		add(problem, "stop PostgreSQL and move that folder back into the data directory")
	}
	operators, err := s.settings.readOriginals()
	if err != nil { // Prepare has not run yet
		operators.HBA, _ = s.data.configured(ctx, "hba_file")
	}
	hba, _ := s.user.readOptional(operators.HBA)
	if rule := findCertRule(operators.HBA, hba); rule != "" {
		add(rule, certRuleRemedy)
	}
	dir, err := s.data.configured(ctx, "data_directory")
	if err != nil {
		add(err.Error(), "correct "+s.cfg.ConfigFile)
	} else if dir != s.cfg.DataDir {
		add(fmt.Sprintf("%s sets the data directory to %s, not %s", s.cfg.ConfigFile, dir, s.cfg.DataDir), "correct postgres.config_file or postgres.data_dir")
	}
	return problems
}

// InUse describes the first thing it finds that an empty installation lacks, or returns "". A
// stopped server stays stopped, and no client can reach it meanwhile. InUse does not need Prepare.
func (s *Setup) InUse(ctx context.Context) (what string, err error) {
	err = s.sessions.row(ctx, inUseSQL, nil, &what)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return "", nil
	case err == nil:
		return what, nil
	case s.data.postmaster() == 0:
		// A server that is just starting may lock the data directory first.
		if what, err = s.inUseStopped(ctx); err == nil || s.data.postmaster() == 0 {
			return what, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		what, err = s.inUseAsOwner(ctx)
		var failed *command.Error
		if !errors.As(err, &failed) || !startingUp.MatchString(failed.Output) {
			return what, err
		}
		if wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return "", err
		}
	}
}

// inUseStopped runs inUseSQL in single-user mode, which opens no socket and ends with this process.
// The database may be a former member's stale copy, so it must not accept writes.
func (s *Setup) inUseStopped(ctx context.Context) (string, error) {
	if exists(filepath.Join(s.cfg.DataDir, standbySignal)) {
		return foundStandby, nil
	}
	if exists(filepath.Join(s.cfg.DataDir, recoverySignal)) { // single-user mode would end it, and not pause
		return "an unfinished recovery", nil
	}
	out, err := s.singleUser(ctx, "set search_path = pg_catalog, pg_temp; select coalesce(("+inUseSQL+"), '') as what")
	if err != nil {
		return "", fmt.Errorf("look for data in the database: %w", err)
	}
	found := singleUserValue.FindStringSubmatch(out)
	if found == nil {
		return "", fmt.Errorf("look for data in the database: unexpected answer %q", out)
	}
	return found[1], nil
}

// singleUserValue matches the column what, as single-user mode prints it.
var singleUserValue = regexp.MustCompile(`(?s)1: what = "(.*)"\t\(typeid`)

// startTimeout is how long InUse waits for a starting server.
const startTimeout = 30 * time.Second

// startingUp matches psql's errors for a starting server, which has no socket at first. It matches
// only English messages; in other languages InUse does not wait.
var startingUp = regexp.MustCompile(`the database system is (starting up|not yet accepting connections)|socket .* failed: No such file or directory`)

// inUseAsOwner runs inUseSQL as PostgreSQL's system user on the originally configured socket. A
// default installation accepts that login.
func (s *Setup) inUseAsOwner(ctx context.Context) (string, error) {
	dirs, err := s.data.configured(ctx, "unix_socket_directories")
	if err != nil {
		return "", err
	}
	port, err := s.data.configured(ctx, "port")
	if err != nil {
		return "", err
	}
	dir, _, _ := strings.Cut(dirs, ",")
	out, err := s.user.Run(ctx, command.Op{
		Label: "look for data in the database",
		Argv: []string{s.cfg.bin("psql"), "-XAtw", "-v", "ON_ERROR_STOP=1", "-h", strings.TrimSpace(dir), "-p", port,
			"-U", s.cfg.Superuser, "-d", "postgres", "-c", inUseSQL},
		Env: pinned.Env(),
	})
	return strings.TrimSpace(out), err
}

const foundStandby = "standby of another server"

const inUseSQL = `select what from (
	select 1 as n, 'database ' || datname as what from pg_database where datname not in ('postgres', 'template0', 'template1')
	union all
	select 2, 'table ' || n.nspname || '.' || c.relname || ' in database postgres' from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where n.nspname not in ('pg_catalog', 'information_schema', 'pg_toast') and n.nspname !~ '^pg_(toast_)?temp_'
		and c.relkind in ('r', 'p', 'v', 'm', 'S', 'f') and not exists (select from pg_depend d where d.objid = c.oid and d.deptype = 'e')
	union all
	select 3, 'role ' || rolname from pg_roles where oid >= 16384 and rolname not in ('` + AdminRole + `', '` + ReplicaRole + `')
	union all
	select 4, '` + foundStandby + `' where pg_is_in_recovery() and current_setting('primary_conninfo') <> ''
	) found order by n, what limit 1`
