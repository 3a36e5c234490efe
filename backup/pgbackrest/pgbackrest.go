// Package pgbackrest is understudy's adapter for pgBackRest 2.45 and later. It reads no
// configuration file: every call passes its options, and the secrets go in the environment.
package pgbackrest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// Program is where Debian installs pgBackRest.
const Program = "/usr/bin/pgbackrest"

const stanza = "understudy"

// Repository is pgBackRest's part of the backups.
type Repository struct {
	User     command.Runner // PostgreSQL's
	Path     string         // of the directory, or inside the bucket
	S3       *S3            // nil for a directory
	Key      string
	KeepDays int
	Local    Server
}

// S3 is a bucket.
type S3 struct {
	Host, Port, Bucket, Region string
	AccessKey, SecretKey       string
	CAFile                     string
}

// Server locates a PostgreSQL server on its host.
type Server struct {
	DataDir, SocketDir string
	Port               int
	Role               string // to log in as
}

func (s Server) options(n int) []string {
	return []string{
		fmt.Sprintf("--pg%d-path=%s", n, s.DataDir), fmt.Sprintf("--pg%d-socket-path=%s", n, s.SocketDir),
		fmt.Sprintf("--pg%d-port=%d", n, s.Port), fmt.Sprintf("--pg%d-user=%s", n, s.Role),
	}
}

// lockDir is apart from PostgreSQL's socket, which a confined pgBackRest must not remove.
func (s Server) lockDir() string { return filepath.Join(s.SocketDir, "pgbackrest") }

// giveUpSoon is for calls that are repeated anyway. By default pgBackRest retries for four minutes.
const giveUpSoon = "--io-timeout=5"

// Env returns the environment of every call, and of a server that runs RestoreCommand.
func (r *Repository) Env() []string {
	options := []string{"STANZA=" + stanza, "REPO1_PATH=" + r.Path, "REPO1_CIPHER_TYPE=aes-256-cbc", "REPO1_CIPHER_PASS=" + r.Key,
		"LOCK_PATH=" + r.Local.lockDir(), "LOG_LEVEL_FILE=off", "LOG_LEVEL_CONSOLE=off", "LOG_LEVEL_STDERR=warn", "LOG_TIMESTAMP=n",
		"COMPRESS_TYPE=zst", "COMPRESS_LEVEL=1", "REPO1_BUNDLE=y",
		"REPO1_RETENTION_FULL_TYPE=time", "REPO1_RETENTION_FULL=" + strconv.Itoa(r.KeepDays)}
	if s := r.S3; s != nil {
		options = append(options, "REPO1_TYPE=s3", "REPO1_S3_URI_STYLE=path", "REPO1_S3_ENDPOINT="+s.Host, "REPO1_STORAGE_PORT="+s.Port,
			"REPO1_S3_BUCKET="+s.Bucket, "REPO1_S3_REGION="+s.Region, "REPO1_S3_KEY="+s.AccessKey, "REPO1_S3_KEY_SECRET="+s.SecretKey)
		if s.CAFile != "" {
			options = append(options, "REPO1_STORAGE_CA_FILE="+s.CAFile)
		}
	}
	for i := range options {
		options[i] = "PGBACKREST_" + options[i]
	}
	return options
}

// RestoreCommand is PostgreSQL's restore_command. It fetches no history file, so that recovery
// knows only those that the caller has put into pg_wal.
//
// pgBackRest exits with 1 only if the archive lacks the file. PostgreSQL takes every status up to
// 125 for that, and would then replay the former timeline's segment of the same number.
const RestoreCommand = `case %f in *.history) exit 1;; esac; ` + Program + ` --no-config --pg1-path="$PWD" archive-get %f "%p"; ` +
	`case $? in 0) ;; 1) exit 1;; *) exit 126;; esac`

// run runs pgBackRest. op.Argv holds only the arguments.
func (r *Repository) run(ctx context.Context, op command.Op) (string, error) {
	op.Argv, op.Env = append([]string{Program, "--no-config"}, op.Argv...), slices.Concat(r.Env(), op.Env, pinned.Env())
	var complaint string
	show := op.Line
	op.Line = func(line string) {
		if _, text, found := strings.Cut(line, "ERROR: "); found && complaint == "" {
			complaint = text
		} else if strings.HasSuffix(complaint, ":") { // the cause is on the next line
			complaint += " " + line
		}
		if show != nil {
			show(line)
		}
	}
	out, err := r.User.Run(ctx, op)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return out, errors.New("pgBackRest is not installed; run 'sudo apt-get install pgbackrest restic'")
	case err != nil && ctx.Err() == nil && complaint != "":
		return out, fmt.Errorf("%s: pgBackRest: %s", op.Label, complaint)
	}
	return out, err
}

// write runs a command that changes the repository. pgBackRest follows the links in a directory,
// and whoever shares that can plant them. Without Landlock, a link could make it overwrite or
// delete the data directory.
func (r *Repository) write(ctx context.Context, op command.Op) error {
	if r.S3 == nil {
		op.Writable = []string{r.Path, r.Local.lockDir()}
		r.makeDir(r.Local.lockDir())
	}
	_, err := r.run(ctx, op)
	return err
}

// makeDir creates a directory that write needs. If that fails, pgBackRest reports it.
func (r *Repository) makeDir(dir string) {
	_ = r.User.Write(func() error { return os.MkdirAll(dir, 0o750) })
}

var percentDone = regexp.MustCompile(`, (\d+)(?:\.\d+)?%\)`)

// showPercent passes on how far the copy of the files has come.
func showPercent(progress func(string)) func(string) {
	return func(line string) {
		if m := percentDone.FindStringSubmatch(line); m != nil {
			progress(m[1] + "% of the database")
		}
	}
}

// Version remembers the version of pgBackRest, until the program is replaced.
type Version struct {
	program fs.FileInfo
	text    string
}

// Get returns the version, or "" if it is unknown.
func (v *Version) Get(ctx context.Context) string {
	program, err := os.Stat(Program)
	if err == nil && (v.text == "" || !os.SameFile(program, v.program)) {
		out, _ := command.Runner{}.Run(ctx, command.Op{Argv: []string{Program, "version"}})
		v.program, v.text = program, strings.TrimSpace(out)
	}
	return v.text
}

// Init prepares the repository for the local database. It keeps the backups of another database,
// such as one of an earlier major version, but Info no longer lists them. Init is idempotent.
func (r *Repository) Init(ctx context.Context) error {
	verb := "stanza-upgrade"
	if _, err := r.Info(ctx); errors.Is(err, ErrEmpty) {
		if verb = "stanza-create"; r.S3 == nil {
			r.makeDir(r.Path)
		}
	} else if err != nil {
		return err
	}
	op := command.Op{Label: "create the repository", Argv: []string{verb, "--no-online", "--pg1-path=" + r.Local.DataDir}}
	if r.S3 == nil { // stanza-create may copy an info file as a backup copies its manifest; see readable
		op.Readable = withHostFiles(filepath.Join(r.Local.DataDir, "global", "pg_control"))
	}
	return r.write(ctx, op)
}

// Primary is the server on another host that the local standby streams from.
type Primary struct {
	Name    string
	DataDir string   // pgBackRest compares it with the one that the server reports
	Tunnel  string   // a program that pgBackRest runs in the place of ssh
	Env     []string // for that program
}

// Backup takes a base backup of the local server. On a standby it needs the primary, which only
// starts and stops the backup. The caller archives the WAL, and then calls Expire.
func (r *Repository) Backup(ctx context.Context, full bool, node string, primary *Primary, progress func(string)) error {
	// --delta compares checksums. The times of files mean nothing, because the node may change.
	// A resumed backup would share its directory with the interrupted one, whose node may be frozen.
	op := command.Op{Label: "back up the database", Line: showPercent(progress), Background: true, Argv: append(r.Local.options(1),
		"backup", "--type=diff", "--delta", "--start-fast", "--no-archive-check", "--no-expire-auto", "--no-resume",
		"--annotation=node="+node, "--log-level-stderr=detail")}
	if full {
		op.Argv[slices.Index(op.Argv, "--type=diff")] = "--type=full"
	}
	if primary != nil {
		op.Argv = append(op.Argv, "--backup-standby", "--pg2-host="+primary.Name, "--pg2-path="+primary.DataDir, "--cmd-ssh="+primary.Tunnel)
		op.Env = primary.Env
	}
	if r.S3 == nil {
		op.Readable = r.Local.readable(primary)
	}
	err := r.write(ctx, op)
	if err != nil && refusedLabel.MatchString(err.Error()) { // the later label may be a deleted backup's
		if trimErr := r.trimHistory(ctx); trimErr != nil {
			return fmt.Errorf("%w; %w", err, trimErr)
		}
		err = r.write(ctx, op)
	}
	if err != nil {
		return errors.Join(explainLabel(err), r.removeIncomplete(ctx, err))
	}
	return nil
}

// hostFiles are what pgBackRest needs to start, to date a backup and to name owners.
var hostFiles = []string{Program, "/lib", "/lib64", "/usr/lib", "/usr/share", "/etc/ld.so.cache", "/etc/localtime",
	"/etc/nsswitch.conf", "/etc/passwd", "/etc/group", "/etc/ssl/openssl.cnf"}

// readable returns all that a backup may read outside the repository. pgBackRest copies a backup's
// manifest as it is, and follows a link in its place. That would put any file into the repository
// in plain text, also pgBackRest's own environment with the key.
func (s Server) readable(primary *Primary) []string {
	paths := []string{s.DataDir}
	if primary != nil {
		paths = append(paths, primary.Tunnel)
	}
	for _, dir := range []string{s.DataDir, filepath.Join(s.DataDir, "pg_tblspc"), filepath.Join(s.DataDir, "base")} {
		entries, _ := os.ReadDir(dir) // pgBackRest reports an error
		for _, e := range entries {
			if e.Type() == fs.ModeSymlink { // a backup includes its target
				paths = append(paths, filepath.Join(dir, e.Name()))
			}
		}
	}
	return withHostFiles(paths...)
}

// withHostFiles returns the targets of paths and of hostFiles.
func withHostFiles(paths ...string) (all []string) {
	for _, path := range slices.Concat(paths, hostFiles) {
		if target, err := filepath.EvalSymlinks(path); err == nil {
			all = append(all, target)
		}
	}
	return all
}

// Restore writes a base backup into an empty directory, and checks the checksum of every file. The
// result has no postgresql.auto.conf, and the caller configures the recovery.
func (r *Repository) Restore(ctx context.Context, id, dir string, progress func(string)) error {
	// With other types, pgBackRest 2.55 refuses a backup that the newest timeline has abandoned.
	_, err := r.run(ctx, command.Op{Label: "fetch backup " + id, Line: showPercent(progress), Argv: []string{
		"restore", "--set=" + id, "--pg1-path=" + dir, "--type=immediate",
		"--process-max=" + strconv.Itoa(min(runtime.NumCPU(), 8)), "--log-level-stderr=detail"}})
	if err != nil {
		return err
	}
	return r.User.Do(func() error { return os.RemoveAll(filepath.Join(dir, "postgresql.auto.conf")) })
}

// Expire deletes the base backups and the WAL that KeepDays no longer needs. It counts every backup
// as usable, even one whose WAL is not in the archive.
func (r *Repository) Expire(ctx context.Context) error {
	return r.write(ctx, command.Op{Label: "delete expired backups", Background: true, Argv: []string{"expire"}})
}

// Delete deletes a base backup, and those that depend on it.
func (r *Repository) Delete(ctx context.Context, id string) error {
	return r.write(ctx, command.Op{Label: "delete backup " + id, Argv: []string{"expire", "--set=" + id}})
}

// Push copies a WAL segment or a history file to the archive. It succeeds if the archive has that
// file already, and fails if the archive's has other content.
func (r *Repository) Push(ctx context.Context, file string) error {
	label := "archive " + filepath.Base(file)
	if err := r.removePartialCopy(ctx, label, filepath.Base(file)); err != nil {
		return err
	}
	return r.write(ctx, command.Op{Label: label, Argv: []string{"archive-push", giveUpSoon, file}})
}

// removePartialCopy removes the temporary file of a segment from a directory. Its name is the same
// on all nodes, and a former active node may still have it open. pgBackRest would reuse and rename
// that file. The late writes of that node have another salt, so they would damage the segment.
func (r *Repository) removePartialCopy(ctx context.Context, label, name string) error {
	if r.S3 != nil || strings.HasSuffix(name, ".history") { // a history takes a single write
		return nil
	}
	const script = `rm -f -- "$0"/*/"$1"/"$2"-*.pgbackrest.tmp`
	_, err := r.User.Run(ctx, command.Op{Label: label, Writable: []string{r.Path},
		Argv: []string{"/bin/sh", "-c", script, filepath.Join(r.Path, "archive", stanza), fmt.Sprintf("%.16s", name), name}})
	return err
}

// Verify reads all backups and all WAL, and checks their checksums.
func (r *Repository) Verify(ctx context.Context) error {
	var damaged []string
	out, err := r.run(ctx, command.Op{Label: "verify the backups of the database", Background: true,
		Argv: []string{"verify", "--output=text", "--log-level-stderr=info"},
		Line: func(line string) {
			if m := damagedFile.FindStringSubmatch(line); m != nil && len(damaged) < 10 {
				damaged = append(damaged, m[0])
			}
		}})
	if err == nil && (len(damaged) > 0 || strings.Contains(out, "status: error")) {
		err = fmt.Errorf("the backups of the database are damaged: %s", cmp.Or(strings.Join(damaged, "; "), cluster.OneLine(out)))
	}
	if err != nil {
		return err
	}
	return r.checkManifests(ctx)
}

// checkManifests fails if a listed backup has lost its manifest or its directory. pgBackRest's
// verify takes such a backup for an expired one.
func (r *Repository) checkManifests(ctx context.Context) error {
	info, err := r.Info(ctx)
	if err != nil {
		return err
	}
	for _, b := range info.Backups {
		out, err := r.run(ctx, command.Op{Label: "list backup " + b.ID, Argv: []string{"repo-ls", backupDir + "/" + b.ID}})
		if err != nil {
			return err
		}
		if !slices.Contains(strings.Fields(out), "backup.manifest") {
			return fmt.Errorf("the repository has lost backup %s or its manifest; run 'understudy backup create'", b.ID)
		}
	}
	return nil
}

var damagedFile = regexp.MustCompile(`(invalid checksum|invalid size|invalid result|file missing) .*`)
