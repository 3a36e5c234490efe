package pgrepl

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
)

// CheckRoomForWAL returns a warning if the slots may keep more WAL than the disk can hold, or "".
// It reads the configuration files, so it needs no running server.
//
// understudy does not derive the limit from the free space. A clone or a restore takes that space
// for a while, and a limit from that time would later cost the archive its WAL.
func (s *Settings) CheckRoomForWAL(ctx context.Context) (warning string, err error) {
	defer wrap(&err, "check the room for WAL")
	bytes := map[string]int64{}
	for _, name := range []string{"max_slot_wal_keep_size", "wal_keep_size", "max_wal_size"} {
		text, err := s.data.configured(ctx, name)
		if err != nil {
			return "", err
		}
		mb, err := strconv.ParseInt(text, 10, 32)
		if err != nil {
			return "", fmt.Errorf("%s is not a number", name)
		}
		bytes[name] = mb << 20
	}
	var used, free int64
	err = s.user.Do(func() (err error) {
		if used, err = sizeOf(filepath.Join(s.cfg.DataDir, "pg_wal")); err == nil {
			free, err = freeSpace(s.cfg.DataDir)
		}
		return err
	})
	// PostgreSQL removes WAL only at a checkpoint. A slot limit of -1 gives no size to compare with.
	need := max(bytes["max_slot_wal_keep_size"], bytes["wal_keep_size"]) + bytes["max_wal_size"]
	if err != nil || used+free >= need {
		return "", err
	}
	return fmt.Sprintf("the database's disk has room for %s of WAL, but PostgreSQL may keep %s while a manager is off or "+
		"archiving fails. A node with a full disk cannot be active. Enlarge the disk, or lower max_slot_wal_keep_size, "+
		"wal_keep_size and max_wal_size with 'understudy postgres set'", megabytes(used+free), megabytes(need)), nil
}
