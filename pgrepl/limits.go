package pgrepl

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"
)

// limitsFile sorts after staticFile, so it also overrides Parameters.
func (c *Config) limitsFile() string { return filepath.Join(c.confDir(), "understudy.limits.conf") }

// RaiseLimits raises max_connections and the four other settings that must be at least as high on a
// standby as on its primary. It reads the primary's values from pg_control. It also raises
// max_replication_slots if more slots are on disk, or the server would not start, and to what a
// promotion needs. Call it before each start.
func (s *Settings) RaiseLimits(ctx context.Context) (err error) {
	defer wrap(&err, "raise the limits that are too low")
	control, err := s.data.ControlData(ctx)
	if err != nil {
		return err
	}
	// Our values must not hide higher ones that the operator has set since. In all other cases keep
	// the file, because a starting server may be reading it.
	if isNewer(s.cfg.ConfigFile, s.cfg.limitsFile()) {
		if err := s.user.remove(s.cfg.limitsFile()); err != nil {
			return err
		}
	}
	all, foreign := s.data.countSlots()
	control.limits[slotsLimit] = max(all, foreign+s.data.neededSlots())
	// ALTER SYSTEM or a later file may override our file. The end of postgresql.auto.conf always
	// wins.
	for _, file := range []string{s.cfg.limitsFile(), s.data.autoConf()} {
		low, err := s.missingLimits(ctx, control.limits)
		if err != nil || len(low) == 0 {
			return err
		}
		if low[slotsLimit] > 0 {
			low[slotsLimit] += spareSlots
		}
		lines := ""
		for _, name := range slices.Sorted(maps.Keys(low)) {
			lines += fmt.Sprintf("%s = '%d'\n", name, low[name])
		}
		s.cfg.Logger.Info("raising limits that are too low", "file", file, "settings", lines)
		text, err := s.user.ReadFile(file)
		if err != nil && !isMissing(err) {
			return err
		}
		if err := s.user.writeFile(file, string(text)+"\n# Raised by understudy to what the primary or the slots need.\n"+lines, 0o640); err != nil {
			return err
		}
	}
	return nil
}

func isNewer(file, other string) bool {
	a, errA := os.Stat(file)
	b, errB := os.Stat(other)
	return errA == nil && errB == nil && a.ModTime().After(b.ModTime())
}

const slotsLimit = "max_replication_slots"

// spareSlots is how many slots a raised slotsLimit leaves free. The raised value hides our default,
// also after the operator has removed the low one.
const spareSlots = 64

// countSlots returns the number of replication slots on disk, and how many of them are not
// understudy's. It returns zero if it cannot read them.
func (d *DataDir) countSlots() (all, foreign int) {
	var slots []os.DirEntry
	_ = d.user.Do(func() (err error) { slots, err = os.ReadDir(filepath.Join(d.cfg.DataDir, "pg_replslot")); return err })
	for _, slot := range slots {
		if !strings.HasPrefix(slot.Name(), slotPrefix) {
			foreign++
		}
	}
	return len(slots), foreign
}

// slotsForUsSQL is how many slots a standby has room for, besides those of others. It must not
// count more foreign slots than countSlots does, or the standby would restart again and again.
const slotsForUsSQL = `case when r then current_setting('max_replication_slots')::int
	- (select count(*) from pg_replication_slots where not temporary and not starts_with(slot_name, '` + slotPrefix + `')) else 0 end`

// neededSlots returns how many slots an active node needs: one for each other manager, and
// archiveSlot. It returns zero if it cannot read the list of managers.
func (d *DataDir) neededSlots() int {
	managers, _ := d.user.readOptional(d.cfg.managersFile())
	return len(strings.Fields(managers))
}

// missingLimits returns those of the needed limits that the files set too low.
func (s *Settings) missingLimits(ctx context.Context, needed map[string]int) (map[string]int, error) {
	names := slices.Sorted(maps.Keys(needed))
	configured := make([]string, len(names))
	var group errgroup.Group // each value takes a process, and a hand-over may wait for this start
	for i, name := range names {
		if needed[name] > 0 {
			group.Go(func() (err error) { configured[i], err = s.data.configured(ctx, name); return err })
		}
	}
	err := group.Wait()
	low := map[string]int{}
	for i, name := range names {
		if n, err := strconv.Atoi(configured[i]); err == nil && n < needed[name] {
			low[name] = needed[name]
		}
	}
	return low, err
}
