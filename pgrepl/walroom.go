package pgrepl

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
)

// spareDisk drops a primary's unused slots for standbys and exports if they are about to fill the
// disk, and reports whether it did. That costs a clone, as max_slot_wal_keep_size would a little
// later. PostgreSQL removes the WAL only at its next checkpoint, so max_wal_size must still fit.
//
// A new slot begins at the last checkpoint. Only older slots go, or EnsureSlots would never end.
func (r *Replication) spareDisk(ctx context.Context) bool {
	var free int64
	var dropped []string
	err := r.user.Do(func() (err error) { free, err = freeSpace(r.cfg.DataDir); return err })
	if err == nil {
		err = r.sessions.row(ctx, `select array_agg(slot_name::text) from (
			select slot_name, pg_drop_replication_slot(slot_name) from pg_replication_slots
			where not active and slot_name in (select slot_name `+ourSlots+` union select slot_name `+divergenceSlots+`)
			and pg_current_wal_lsn() - restart_lsn > greatest($1::bigint, pg_size_bytes(current_setting('wal_keep_size')))
			and restart_lsn < (select redo_lsn from pg_control_checkpoint())
			and $1::bigint < pg_size_bytes(current_setting('max_wal_size'))) dropped`, []any{free}, &dropped)
	}
	if err != nil {
		r.cfg.Logger.Warn("room for WAL not checked", "error", err)
	} else if len(dropped) > 0 {
		r.cfg.Logger.Warn("the disk is nearly full, so unused slots release their WAL; a missing standby may need a clone",
			"slots", dropped, "free", megabytes(free))
	}
	return err == nil && len(dropped) > 0
}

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
	return fmt.Sprintf("the database's disk has room for %s of WAL, but PostgreSQL may keep %s while "+
		"archiving fails. A node with a full disk cannot be active. Enlarge the disk, or lower max_slot_wal_keep_size, "+
		"wal_keep_size and max_wal_size with 'understudy postgres set'", megabytes(used+free), megabytes(need)), nil
}
