// Package restic is understudy's adapter for restic 0.14 and later. restic runs as PostgreSQL's
// user, so that one user owns the whole repository. Capabilities give it access to the
// application's files.
//
// This file runs restic. The commands are in write.go, read.go and restore.go. cache.go limits
// its cache.
package restic

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster/backups"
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
	op.Env = slices.Concat(r.Env, op.Env,
		[]string{"RESTIC_REPOSITORY=" + r.Location, "RESTIC_PASSWORD_FILE=/proc/self/fd/0", "RESTIC_CACHE_DIR=" + r.CacheDir, "TZ=UTC"})
	// restic writes its packs to TMPDIR. "rm -rf /tmp/*" on the host deletes a unit's private /tmp.
	if _, err := os.Stat(r.CacheDir); err == nil {
		op.Env = append(op.Env, "TMPDIR="+r.CacheDir)
	}
	// With a capability, other processes of the same user cannot read its memory or its open files.
	op.Capabilities = append(op.Capabilities, unix.CAP_DAC_READ_SEARCH)
	out, err := r.runWithLimitedCache(ctx, op)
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
