package restic

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/internal/command"
)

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
	if b.Quiet {
		argv = append(argv, "--tag=quiet")
	}
	if len(b.Ignored) > 0 {
		argv = append(argv, "--tag=ignored="+encodeTag(b.Ignored))
	}
	if len(b.Revised) > 0 {
		argv = append(argv, "--tag=revised="+encodeTag(b.Revised))
	}
	if target, err := filepath.EvalSymlinks(root); err == nil { // as restic and Landlock see it
		root = target
	}
	for _, path := range paths { // a relative pattern would match at any depth
		argv = append(argv, "--exclude="+patternCharacter.ReplaceAllString(filepath.Join(root, path, folders.MarkerDir), `\$0`))
	}
	for kind, names := range map[string]map[int]string{"user": b.Users, "group": b.Groups} {
		for id, name := range names {
			argv = append(argv, fmt.Sprintf("--tag=%s=%d:%s", kind, id, name))
		}
	}
	err := r.save(ctx, argv, root, paths, progress)
	if !unreadableBackup.MatchString(fmt.Sprint(err)) {
		return err
	}
	all, err := r.List(ctx)
	if err != nil {
		return err
	}
	parent := "--force" // reads all files
	for _, earlier := range all {
		if earlier.Node == b.Node && !earlier.At.After(b.At) {
			parent = "--parent=" + earlier.ID
		}
	}
	return r.save(ctx, append(argv, parent), root, paths, progress)
}

// encodeTag escapes the JSON of a value, because restic splits a tag at commas.
func encodeTag(value any) string {
	text, _ := json.Marshal(value) // the backup is usable without
	return url.QueryEscape(string(text))
}

// unreadableBackup matches the failure of restic's search for the backup to compare with. That
// search reads all backups, so Backup then names one itself.
var unreadableBackup = regexp.MustCompile(`Error loading snapshot [0-9a-f]`)

// save runs restic's backup. It fails if that has left out a file.
func (r *Repository) save(ctx context.Context, argv []string, root string, paths []string, progress func(string)) error {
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

// staleAfter is the age at which restic takes any lock for stale. A running restic renews its lock.
const staleAfter = 30 * time.Minute

var lockAge = regexp.MustCompile(`lock was created at [^(]*\((\S+) ago\)`)

// isFreshLock reports whether an error names a lock whose restic may still run. A date far in the
// future comes from a wrong clock, and would keep the lock until then.
func isFreshLock(err error) bool {
	found := lockAge.FindStringSubmatch(err.Error())
	if found == nil {
		return false
	}
	age, err := time.ParseDuration(found[1])
	return err == nil && age.Abs() < staleAfter
}

// unlocking runs a command that locks the repository. First it removes stale locks, if one is in
// its way. The host of a fresh lock may be only cut off, and a deletion would remove the data of
// its running backup. restic's unlock would not spare that lock if both hosts have the same name.
func (r *Repository) unlocking(ctx context.Context, op command.Op) error {
	err := r.write(ctx, op)
	if IsLocked(err) && !isFreshLock(err) {
		if err = r.write(ctx, command.Op{Label: "remove stale locks", Argv: []string{"unlock"}}); err == nil {
			err = r.write(ctx, op)
		}
	}
	if IsLocked(err) && isFreshLock(err) { // restic's own advice is to unlock
		return fmt.Errorf("%w; but do not remove this one: it ends with its command, or 30 minutes after that was killed", err)
	}
	return err
}

// Delete deletes backups, and the data that no other backup needs.
//
// restic moves the remaining data into new files. While the repository is unmounted, it would save
// those below the mount point, and later delete the old ones. Op.Readable prevents that, because
// restic opens each new file for reading too.
func (r *Repository) Delete(ctx context.Context, progress func(string), ids ...string) error {
	op := command.Op{Label: "delete backups of files", Argv: append([]string{"forget", "--prune"}, ids...), Background: true,
		Env: []string{showProgress}, Out: deleteProgress(progress)}
	if _, err := os.Stat(r.Location); err == nil { // not with S3, or if an NFS server refuses root
		op.Readable = r.readable("", nil)
	}
	return r.unlocking(ctx, op)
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
