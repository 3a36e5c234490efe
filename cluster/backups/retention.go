package backups

import (
	"fmt"
	"math"
	"slices"
	"time"
)

// CheckRetention returns an error if a cluster that takes a repository over would delete backups
// that the former one has kept. all is sorted, oldest first.
//
// The repository does not record keep_days. But an expiry leaves only one full backup that is older
// than that, so the age of the second one shows how low the former value can have been.
func CheckRetention(all []BaseBackup, keepDays int, now time.Time) error {
	full := slices.DeleteFunc(slices.Clone(all), func(b BaseBackup) bool { return !b.Full || isFuture(b.Began, now) })
	if len(full) < 2 {
		return nil
	}
	former := int(math.Ceil(full[len(full)-1].Ended.Sub(full[1].Ended).Hours() / 24))
	if keepDays >= former {
		return nil
	}
	return fmt.Errorf("keep_days is %d, so the take-over would delete backups that the former cluster has kept. "+
		"On each manager, set backup.keep_days to the former value, which was at least %d, and run "+
		"'sudo systemctl restart understudy-backup-runner'. You can lower it after the take-over", keepDays, former)
}
