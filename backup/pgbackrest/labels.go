package pgbackrest

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/command"
)

// A label is the local time at which a full backup began. A differential backup appends its own.
// pgBackRest refuses a new label unless it sorts after all others. That includes the labels in
// backup.history, where a copy of the manifest stays when a backup is deleted.
const (
	backupDir  = "backup/" + stanza
	historyDir = backupDir + "/backup.history"
	anyLabel   = `(\d{8}-\d{6}F(?:_\d{8}-\d{6}[DI])?)`
)

var (
	backupEntry  = regexp.MustCompile(`(?m)^` + anyLabel + `$`)
	historyEntry = regexp.MustCompile(`(?m)^\d{4}/` + anyLabel + `\.manifest\.gz$`)
	refusedLabel = regexp.MustCompile(`'` + anyLabel + `' is not later than latest backup label '` + anyLabel + `'`)
	failedWrite  = regexp.MustCompile(`unable to (?:write|sync file|close file) '[^']*/` + backupDir + `/` + anyLabel + `/`)
)

// trimHistory removes the entries of backup.history that sort after every existing backup. No
// restore reads them. pgBackRest's expiry removes only old entries, so this needs repo-rm. Its help
// calls that command internal, so use this only after pgBackRest has refused a label.
func (r *Repository) trimHistory(ctx context.Context) error {
	op := func(argv ...string) command.Op {
		return command.Op{Label: "remove deleted backups from backup.history", Argv: append(argv, giveUpSoon)}
	}
	history, err := r.run(ctx, op("repo-ls", "--recurse", historyDir)) // first, so that a new backup keeps its entry
	if err != nil {
		return err
	}
	existing, err := r.run(ctx, op("repo-ls", backupDir))
	if err != nil {
		return err
	}
	var newest string
	for _, label := range backupEntry.FindAllString(existing, -1) {
		newest = max(newest, label)
	}
	for _, m := range historyEntry.FindAllStringSubmatch(history, -1) {
		if m[1] > newest {
			if err := r.write(ctx, op("repo-rm", historyDir+"/"+m[0])); err != nil {
				return err
			}
		}
	}
	return nil
}

// removeIncomplete removes the backup that pgBackRest has failed to write, if failure names one. It
// may have filled the repository. It removes no other, because that may be another node's.
func (r *Repository) removeIncomplete(ctx context.Context, failure error) error {
	m := failedWrite.FindStringSubmatch(failure.Error())
	if m == nil {
		return nil
	}
	info, err := r.Info(ctx)
	if err != nil || slices.ContainsFunc(info.Backups, func(b backups.BaseBackup) bool { return b.ID == m[1] }) {
		return err
	}
	return r.write(ctx, command.Op{Label: "remove the incomplete backup", Argv: []string{"repo-rm", "--recurse", backupDir + "/" + m[1]}})
}

// explainLabel names the backup to delete if pgBackRest has refused a label. It returns other
// errors as they are.
func explainLabel(err error) error {
	m := refusedLabel.FindStringSubmatch(err.Error())
	if m == nil {
		return err
	}
	refused, misdated := m[1], m[2]
	if full, _, _ := strings.Cut(misdated, "_"); !strings.HasPrefix(refused, full) {
		misdated = full
	}
	return fmt.Errorf("backup %s is dated in the future, so pgBackRest refuses a new one. Check the clocks and time zones "+
		"of the managers. Then wait for that date, or run 'understudy backup delete --yes %[1]s'", misdated)
}
