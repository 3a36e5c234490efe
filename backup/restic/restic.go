// Package restic is understudy's adapter for restic 0.14 and later. restic runs as PostgreSQL's
// user, so that one user owns the whole repository. Capabilities let it at the application's files.
package restic

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/internal/command"
)

// Program is where Debian installs restic.
const Program = "/usr/bin/restic"

// Repository is restic's part of the backups.
type Repository struct {
	User     command.Runner
	Location string // as restic writes it
	Key      string
	Env      []string // credentials
	CAFile   string   // for S3; empty means the host's CAs
	CacheDir string   // for temporary files, and for the cache of S3
}

// usesCache is false for a directory. By a link in it, PostgreSQL's user could make restic copy any
// file into the cache, which that user owns.
func (r *Repository) usesCache() bool { return strings.HasPrefix(r.Location, "s3:") }

// PrepareCacheDir creates CacheDir, and deletes a cache that is out of use. It ignores errors,
// because restic works without the directory.
func (r *Repository) PrepareCacheDir() {
	if os.MkdirAll(r.CacheDir, 0o700) != nil || r.User.Own(r.CacheDir) != nil || r.usesCache() {
		return
	}
	entries, _ := os.ReadDir(r.CacheDir)
	for _, e := range entries {
		if e.IsDir() { // a file may be a pack of a running restic
			_ = os.RemoveAll(filepath.Join(r.CacheDir, e.Name()))
		}
	}
}

// ErrEmpty means that the repository does not exist yet, or is not mounted.
var ErrEmpty = errors.New("there are no backups of files")

// read runs a command that changes nothing in the repository. It takes no lock, which is a file.
func (r *Repository) read(ctx context.Context, op command.Op) (string, error) {
	op.Argv = slices.Concat([]string{"--no-lock"}, op.Argv)
	return r.run(ctx, op)
}

// write runs a command that changes the repository, always under Landlock.
//
// restic renames the files that it writes. With links, PostgreSQL's user could make it move a
// directory of that user to a place that only the capability reaches, and follow it there. Any
// Landlock ruleset forbids a rename between directories.
func (r *Repository) write(ctx context.Context, op command.Op) error {
	if op.Readable == nil {
		op.Readable = []string{"/"}
	}
	_, err := r.run(ctx, op)
	return err
}

// run runs restic for read and write. op.Argv holds only the arguments.
func (r *Repository) run(ctx context.Context, op command.Op) (string, error) {
	key, err := keyFile(r.Key)
	if err != nil {
		return "", fmt.Errorf("%s: pass the key: %w", op.Label, err)
	}
	defer key.Close()
	op.In, op.Noise = key, stackFrame
	op.Stop = unix.SIGINT // on SIGTERM, restic 0.14 leaves its lock
	if r.CAFile != "" {
		op.Argv = slices.Concat([]string{"--cacert=" + r.CAFile}, op.Argv)
	}
	if !r.usesCache() {
		op.Argv = slices.Concat([]string{"--no-cache"}, op.Argv)
	}
	op.Argv = slices.Concat([]string{Program}, op.Argv)
	op.Env = slices.Concat(r.Env, op.Env, []string{"RESTIC_REPOSITORY=" + r.Location, "RESTIC_PASSWORD_FILE=/proc/self/fd/0", "RESTIC_CACHE_DIR=" + r.CacheDir, "TZ=UTC"})
	// restic writes its packs to TMPDIR. "rm -rf /tmp/*" on the host deletes a unit's private /tmp.
	if _, err := os.Stat(r.CacheDir); err == nil {
		op.Env = append(op.Env, "TMPDIR="+r.CacheDir)
	}
	// With a capability, other processes of the same user cannot read its memory or its open files.
	op.Capabilities = append(op.Capabilities, unix.CAP_DAC_READ_SEARCH)
	out, err := r.User.Run(ctx, op)
	var failed *command.Error
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return out, errors.New("restic is not installed; run 'sudo apt-get install pgbackrest restic'")
	case !errors.As(err, &failed):
	case hasSkippedFiles(err): // the output has the application's file names
	case strings.Contains(failed.Output, "wrong password"):
		return out, backups.ErrWrongKey
	case missingConfig.MatchString(failed.Output):
		return out, ErrEmpty
	}
	return out, err
}

// hasSkippedFiles reports whether restic has saved a backup, but could not read all files.
func hasSkippedFiles(err error) bool {
	const someFilesUnread = 3
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == someFilesUnread
}

// keyFile returns a file in memory that holds the key. A signal can make restic dump core until it
// has set up its handlers, and such a dump includes the environment.
//
// The file has a name in /proc, and PostgreSQL's user can plant a link to it where understudy reads
// or writes with that user's rights. The seals keep its content, and make command.OpenRegular
// refuse it. Mode 0 alone would not suffice: restic follows links when it changes the mode of a
// file in the repository.
func keyFile(key string) (*os.File, error) {
	fd, err := unix.MemfdCreate("key", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, err
	}
	file := os.NewFile(uintptr(fd), "key")
	if command.HasCapability(unix.CAP_DAC_READ_SEARCH) {
		err = file.Chmod(0)
	}
	if err == nil { // restic trims the line feed. Without it, restic would drop a key's byte order mark.
		_, err = file.WriteString("\n" + key)
	}
	if err == nil {
		_, err = unix.FcntlInt(file.Fd(), unix.F_ADD_SEALS, unix.F_SEAL_WRITE|unix.F_SEAL_SHRINK|unix.F_SEAL_GROW)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// stackFrame matches the functions and source lines that restic prints after some errors.
var stackFrame = regexp.MustCompile(`^(main\.|runtime[./]|github\.com/|golang\.org/)`)

var missingConfig = regexp.MustCompile(`unable to open config file: .*(no such file|key does not exist)`)

// Init creates the repository, unless it exists.
func (r *Repository) Init(ctx context.Context) error {
	_, err := r.List(ctx)
	if errors.Is(err, ErrEmpty) {
		err = r.write(ctx, command.Op{Label: "create the repository", Argv: []string{"init", "--repository-version=2"}})
	}
	return err
}

// Backup saves paths, which are relative to root. b describes the new backup, except for its ID.
func (r *Repository) Backup(ctx context.Context, b backups.FileBackup, root string, paths []string, progress func(string)) error {
	argv := []string{"backup", "--json", "--host=" + b.Node, "--time=" + b.At.UTC().Format(time.DateTime),
		"--exclude=" + folders.TempPrefix + "*", "--tag=cluster=" + b.Cluster,
		fmt.Sprintf("--tag=position=%d:%s", b.Position.Timeline, b.Position.LSN)}
	if b.Unmerged {
		argv = append(argv, "--tag=unmerged")
	}
	if len(b.Ignored) > 0 {
		text, _ := json.Marshal(b.Ignored) // cannot fail for this type
		// restic splits a tag at commas.
		argv = append(argv, "--tag=ignored="+url.QueryEscape(string(text)))
	}
	for _, path := range paths {
		argv = append(argv, "--exclude="+patternCharacter.ReplaceAllString(path, "?")+"/"+folders.MarkerDir)
	}
	for kind, names := range map[string]map[int]string{"user": b.Users, "group": b.Groups} {
		for id, name := range names {
			argv = append(argv, fmt.Sprintf("--tag=%s=%d:%s", kind, id, name))
		}
	}
	unreadable := ""
	err := repeatIfReplaced("/etc/resolv.conf", func() error {
		unreadable = ""
		err := r.unlocking(ctx, command.Op{Label: "back up the files", Argv: append(argv, paths...), Dir: root, Background: true,
			Env: []string{showProgress}, Out: backupProgress(progress), Readable: r.readable(root, paths),
			Line: func(line string) {
				if isUnreadable(root, line) {
					unreadable = line
				}
			}})
		if hasSkippedFiles(err) {
			return nil
		}
		return err
	})
	if err == nil && unreadable != "" {
		return fmt.Errorf("the backup lacks a file that restic cannot read, so a restore may remove it; "+
			"if the next backup fails too, repair or delete the file: %s", unreadable)
	}
	return err
}

// repeatIfReplaced repeats a failed run if a file was replaced during it. Landlock allows only the
// old file, so restic can resolve no names once a DHCP client has replaced resolv.conf.
func repeatIfReplaced(file string, run func() error) error {
	for {
		before, statErr := os.Stat(file)
		err := run()
		if err == nil || statErr != nil {
			return err
		}
		if after, statErr := os.Stat(file); statErr != nil || os.SameFile(before, after) && after.ModTime().Equal(before.ModTime()) {
			return err
		}
	}
}

// hostFiles are what restic needs to start, to reach S3 and to name owners. Without CacheDir, it
// writes its packs to /tmp, which is private in backup-runner's unit.
var hostFiles = []string{Program, "/lib", "/lib64", "/usr/lib", "/etc/ld.so.cache", "/tmp",
	"/etc/nsswitch.conf", "/etc/passwd", "/etc/group", "/etc/hosts", "/etc/host.conf", "/etc/gai.conf",
	"/etc/resolv.conf", "/etc/ssl/certs"}

// readable returns all that a backup of paths may read. restic lists a directory, and then opens
// its files by their whole path. Meanwhile the application can replace that directory with a link.
func (r *Repository) readable(root string, paths []string) (all []string) {
	for _, path := range append([]string{r.Location, r.CacheDir, r.CAFile}, hostFiles...) {
		if target, err := filepath.EvalSymlinks(path); err == nil && filepath.IsAbs(target) {
			all = append(all, target)
		}
	}
	if target, err := filepath.EvalSymlinks(root); err == nil {
		root = target
	}
	for _, path := range paths {
		all = append(all, filepath.Join(root, path))
	}
	return all
}

// showProgress makes restic print its status every two seconds, even while it hangs.
const showProgress = "RESTIC_PROGRESS_FPS=0.5"

// backupProgress calls progress for each status of a backup that differs from the one before.
func backupProgress(progress func(string)) io.Writer {
	type status struct {
		Done  float64 `json:"percent_done"`
		Files int64   `json:"files_done"`
		Found int64   `json:"total_files"`
	}
	var last status
	return command.Lines(func(line string) {
		var now status
		if json.Unmarshal([]byte(line), &now) == nil && now != last && now != (status{}) {
			last = now
			progress(fmt.Sprintf("%.0f%% of the files", now.Done*100))
		}
	})
}

var elapsedTime = regexp.MustCompile(`^\[[\d:]+\]`)

// deleteProgress calls progress for each line that differs from the last in more than its time.
func deleteProgress(progress func(string)) io.Writer {
	last := ""
	return command.Lines(func(line string) {
		if line = elapsedTime.ReplaceAllString(line, ""); line != last {
			last = line
			progress("deleting old backups")
		}
	})
}

// isUnreadable reports whether a line of restic is an error about a file that still exists. The
// application may delete files during a backup. restic 0.14 gives some of those errors no text.
func isUnreadable(root, line string) bool {
	if !strings.Contains(line, `"message_type":"error"`) || fileIsGone.MatchString(line) {
		return false
	}
	var about struct{ Item string }
	// JSON has replaced the bytes of a name that is not UTF-8.
	if json.Unmarshal([]byte(line), &about) != nil || strings.ContainsRune(about.Item, utf8.RuneError) {
		return true
	}
	if !filepath.IsAbs(about.Item) {
		about.Item = filepath.Join(root, about.Item)
	}
	_, err := os.Lstat(about.Item)
	return !errors.Is(err, fs.ErrNotExist)
}

var fileIsGone = regexp.MustCompile(`"Err":2\b|no such file or directory`)

// IsLocked reports whether a command has failed because another restic has locked the repository.
func IsLocked(err error) bool { return err != nil && strings.Contains(err.Error(), "already locked") }

// unlocking runs a command that locks the repository. First it removes stale locks, if any are
// in its way. Another host's lock is stale after 30 minutes. Until then that host may be only cut
// off, and a deletion would remove the data of its running backup.
func (r *Repository) unlocking(ctx context.Context, op command.Op) error {
	err := r.write(ctx, op)
	if IsLocked(err) {
		if err = r.write(ctx, command.Op{Label: "remove stale locks", Argv: []string{"unlock"}}); err == nil {
			err = r.write(ctx, op)
		}
	}
	return err
}

// List returns the backups, oldest first.
func (r *Repository) List(ctx context.Context) (all []backups.FileBackup, err error) {
	out, err := r.read(ctx, command.Op{Label: "list the backups of files", Argv: []string{"snapshots", "--json"}})
	if err != nil {
		return nil, err
	}
	var snapshots []struct {
		ID, Hostname string
		Time         time.Time
		Tags         []string
	}
	if err := json.Unmarshal([]byte(out), &snapshots); err != nil {
		return nil, fmt.Errorf("list the backups of files: %w", err)
	}
	for _, s := range snapshots {
		b := backups.FileBackup{ID: s.ID, At: s.Time, Node: s.Hostname, Users: map[int]string{}, Groups: map[int]string{}}
		for _, tag := range s.Tags {
			readTag(&b, tag)
		}
		if b.Cluster != "" { // otherwise somebody else has made it
			all = append(all, b)
		}
	}
	slices.SortStableFunc(all, func(a, b backups.FileBackup) int { return a.At.Compare(b.At) })
	return all, nil
}

func readTag(b *backups.FileBackup, tag string) {
	key, value, _ := strings.Cut(tag, "=")
	digits, name, _ := strings.Cut(value, ":")
	switch number, _ := strconv.Atoi(digits); key {
	case "cluster":
		b.Cluster = value
	case "position":
		if lsn, err := wal.ParseLSN(name); err == nil {
			b.Position = wal.Position{Timeline: wal.Timeline(number), LSN: lsn}
		}
	case "user":
		b.Users[number] = name
	case "group":
		b.Groups[number] = name
	case "unmerged":
		b.Unmerged = true
	case "ignored":
		text, _ := url.QueryUnescape(value)
		_ = json.Unmarshal([]byte(text), &b.Ignored) // the backup is usable without
	}
}

// ErrBinaryNames means that a backup has a name that is not UTF-8, which restic cannot list.
var ErrBinaryNames = errors.New("the backup has names that are not UTF-8")

// Files lists a backup. The files lack the names of their owners, and the targets of links.
func (r *Repository) Files(ctx context.Context, id string) (files []cluster.FileVersion, err error) {
	var invalid error
	_, err = r.read(ctx, command.Op{Label: "list the files of backup " + id[:8], Argv: []string{"ls", "--json", id},
		Out: command.Lines(func(line string) {
			var n struct {
				Path     string
				UID, GID int
				Size     int64
				Mode     fs.FileMode
				MTime    time.Time
				CTime    time.Time
			}
			if err := json.Unmarshal([]byte(line), &n); err != nil {
				invalid = fmt.Errorf("list the files of backup %s: %w", id[:8], err)
			}
			if strings.ContainsRune(n.Path, utf8.RuneError) {
				invalid = cmp.Or(invalid, ErrBinaryNames)
			}
			if n.Path != "" {
				files = append(files, cluster.FileVersion{File: cluster.File{Path: cluster.FilePath(n.Path), Size: n.Size, Written: n.MTime},
					Changed: n.CTime, Mode: n.Mode, Owner: &cluster.FileOwner{UID: n.UID, GID: n.GID}})
			}
		})})
	return files, cmp.Or(err, invalid)
}

// DamagedError means that the repository has lost content of some files.
type DamagedError struct {
	Paths []cluster.FilePath   // the files that are damaged for certain
	Retry [][]cluster.FilePath // all other files, in batches that are smaller than the one that failed
	error
}

// These match the causes that restic 0.14 and 0.18 give for content that is damaged or missing. A
// full disk or an unreachable repository must not match.
var (
	lostContent = regexp.MustCompile(`^((decrypting blob \S+ from \S+ failed: )?ciphertext verification failed|` +
		`(StreamPack|ReadFull)\b.*(no such file|key does not exist))`)
	// If restic cannot read a part of a pack, it blames every file that it wanted from that pack.
	unreadablePack = regexp.MustCompile(`^(StreamPack: )?ReadFull\S*: EOF|` +
		`^(StreamPack|ReadFull)\b.*(unexpected EOF|too short|(open|read) .*: input/output error)`)
)

// damagedAmong judges the errors of a restore of paths. It returns nothing if they show no damage.
// A file in an unreadable pack is damaged only if it fails alone.
func damagedAmong(paths []cluster.FilePath, stderr string) (damaged []cluster.FilePath, retry [][]cluster.FilePath) {
	var suspects, others []cluster.FilePath
	for _, p := range paths {
		causes := strings.Split(stderr, "ignoring error for "+string(p)+": ")[1:]
		switch isSuspect := slices.ContainsFunc(causes, unreadablePack.MatchString); {
		case slices.ContainsFunc(causes, lostContent.MatchString), isSuspect && len(paths) == 1:
			damaged = append(damaged, p)
		case isSuspect:
			suspects = append(suspects, p)
		default:
			others = append(others, p)
		}
	}
	if len(others) == len(paths) {
		return nil, nil
	}
	half := len(suspects) / 2
	return damaged, slices.DeleteFunc([][]cluster.FilePath{others, suspects[:half], suspects[half:]},
		func(batch []cluster.FilePath) bool { return len(batch) == 0 })
}

// Restore writes paths of a backup below dir, or all of it without paths. It checks their content.
// After an error, any file in dir may be wrong. With paths, the error may be a *DamagedError.
func (r *Repository) Restore(ctx context.Context, id, dir string, paths []cluster.FilePath) error {
	argv := []string{"restore", "--no-cache", "--target=" + dir}
	for _, p := range paths {
		argv = append(argv, "--include="+patternCharacter.ReplaceAllString(string(p), "?"))
	}
	var stderr strings.Builder
	_, err := r.read(ctx, command.Op{Label: "fetch files of backup " + id[:8], Argv: append(argv, "--", id),
		Capabilities: []uintptr{unix.CAP_DAC_OVERRIDE, unix.CAP_CHOWN, unix.CAP_FOWNER},
		Line:         func(line string) { stderr.WriteString(line + "\n") }})
	if err == nil || ctx.Err() != nil {
		return err
	}
	if damaged, retry := damagedAmong(paths, stderr.String()); len(damaged)+len(retry) > 0 {
		return &DamagedError{damaged, retry, err}
	}
	return err
}

var patternCharacter = regexp.MustCompile(`[*?\[\\]`)

// CountFiles returns the number of regular files in a backup. It ignores the cache, so it fails if
// the repository has lost a directory listing.
func (r *Repository) CountFiles(ctx context.Context, id string) (files int, err error) {
	_, err = r.read(ctx, command.Op{Label: "list the files of backup " + id[:8], Argv: []string{"ls", "--json", "--no-cache", id}, Background: true,
		Out: command.Lines(func(line string) {
			var n struct{ Type string }
			if json.Unmarshal([]byte(line), &n) == nil && n.Type == "file" {
				files++
			}
		})})
	return files, err
}

// Dump writes a whole backup as a tar archive. If restic cannot read a directory listing, it may
// end the archive early and report no error. So compare the result with CountFiles.
func (r *Repository) Dump(ctx context.Context, id string, to io.Writer) error {
	_, err := r.read(ctx, command.Op{Label: "read backup " + id[:8], Argv: []string{"dump", "--no-cache", "--archive=tar", id, "/"}, Out: to, Background: true})
	return err
}

// Delete deletes backups, and the data that no other backup needs.
func (r *Repository) Delete(ctx context.Context, progress func(string), ids ...string) error {
	return r.unlocking(ctx, command.Op{Label: "delete backups of files", Argv: append([]string{"forget", "--prune"}, ids...), Background: true,
		Env: []string{showProgress}, Out: deleteProgress(progress)})
}

// Verify reads all backups, and checks their checksums.
func (r *Repository) Verify(ctx context.Context) error {
	// It takes no lock, which would stop the backups for as long as this takes.
	_, err := r.read(ctx, command.Op{Label: "verify the backups of files", Argv: []string{"check", "--read-data", "--no-cache"}, Background: true})
	if err != nil && strings.Contains(err.Error(), "repository contains errors") {
		err = fmt.Errorf("the backups of files are damaged, unless one was being deleted just now: %w", err)
	}
	return err
}
