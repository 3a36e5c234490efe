package cli

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

func managerWithRepository(repository string) *node.Host {
	return &node.Host{Config: config.Config{Backup: &config.Backup{Repository: repository}},
		Record: node.Record{Node: cluster.Node{Kind: cluster.Manager}}}
}

// Neither Landlock nor nosymfollow keeps pgBackRest from writing to a device file in the
// repository.
func TestDoctorNamesTheMissingOptionsOfTheRepository(t *testing.T) {
	for want, mount := range map[string]unix.Statfs_t{
		"without nosymfollow,nodev,nosuid,": {},
		"without nodev,nosuid,":             {Flags: stNoSymfollow},
		"without nosymfollow,":              {Flags: unix.ST_NODEV | unix.ST_NOSUID},
		"[]":                                {Flags: stNoSymfollow | unix.ST_NODEV | unix.ST_NOSUID},
	} {
		got := checkRepositoryMount(managerWithRepository("/mnt/backups"), func(_ string, to *unix.Statfs_t) error {
			*to = mount
			return nil
		})
		if !strings.Contains(fmt.Sprint(got), want) {
			t.Errorf("got %v, want %q", got, want)
		}
	}
	if got := checkRepositoryMount(managerWithRepository("https://s3.example.com/bucket"), unix.Statfs); got != nil {
		t.Errorf("advice for a bucket: %v", got)
	}
}

func TestDoctorDoesNotWaitForAHangingRepository(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := checkRepositoryMount(managerWithRepository("/mnt/backups"), func(string, *unix.Statfs_t) error {
			<-t.Context().Done()
			return nil
		})
		if got != nil {
			t.Errorf("got %v", got)
		}
	})
}
