package cli

import (
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

const (
	// stNoSymfollow is ST_NOSYMFOLLOW of statfs(2), which package unix lacks.
	stNoSymfollow = 0x2000
	// statfsTimeout keeps a file server that hangs from blocking doctor.
	statfsTimeout = 2 * time.Second
)

// checkRepositoryMount returns advice if the backups' directory lacks a mount option that protects
// this host from those who can write there. An alarm reports a directory that does not answer.
func checkRepositoryMount(h *node.Host, statfs func(string, *unix.Statfs_t) error) []finding {
	if h.Record.Node.Kind != cluster.Manager || h.Config.Backup == nil || h.Config.Services.IsDevMode() {
		return nil
	}
	dir := h.Config.Backup.Repository
	answer := make(chan []string, 1)
	go func() {
		var mount unix.Statfs_t
		var missing []string
		if statfs(dir, &mount) == nil { // it fails for the URL of a bucket
			missing = missingMountOptions(int(mount.Flags))
		}
		answer <- missing
	}()
	var missing []string
	select {
	case missing = <-answer:
	case <-time.After(statfsTimeout):
	}
	if len(missing) == 0 {
		return nil
	}
	return []finding{{
		Result: "advice",
		Text: fmt.Sprintf("%s is mounted without %s, so whoever can write there may be able to read or damage this host's data",
			dir, strings.Join(missing, ",")),
		Remedy: `Add that to its mount options; see "A directory" in docs/guides/backups.md.`,
	}}
}

func missingMountOptions(flags int) (missing []string) {
	for _, option := range []struct {
		name string
		flag int
	}{{"nosymfollow", stNoSymfollow}, {"nodev", unix.ST_NODEV}, {"nosuid", unix.ST_NOSUID}} {
		if flags&option.flag == 0 {
			missing = append(missing, option.name)
		}
	}
	return missing
}
