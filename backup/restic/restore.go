package restic

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
)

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
	for _, p := range paths { // a wildcard could bring another file, which restic may take for a hard link
		argv = append(argv, "--include="+patternCharacter.ReplaceAllString(string(p), `\$0`))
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
