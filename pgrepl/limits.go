package pgrepl

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"golang.org/x/sync/errgroup"
)

// limitsFile sorts after staticFile, so it also overrides Parameters.
func (c *Config) limitsFile() string { return filepath.Join(c.confDir(), "understudy.limits.conf") }

// RaiseLimits raises max_connections and the four other settings that must be at least as high on a
// standby as on its primary. It reads the primary's values from pg_control. Call it before each
// start.
func (s *Settings) RaiseLimits(ctx context.Context) (err error) {
	defer wrap(&err, "raise the limits to those of the primary")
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
	// ALTER SYSTEM or a later file may override our file. The end of postgresql.auto.conf always
	// wins.
	for _, file := range []string{s.cfg.limitsFile(), filepath.Join(s.cfg.DataDir, "postgresql.auto.conf")} {
		lines, err := s.missingLimits(ctx, control)
		if err != nil || lines == "" {
			return err
		}
		s.cfg.Logger.Info("raising limits to those of the primary", "file", file, "settings", lines)
		text, err := s.user.ReadFile(file)
		if err != nil && !isMissing(err) {
			return err
		}
		if err := s.user.writeFile(file, string(text)+"\n# Raised by understudy to the limits of the primary.\n"+lines, 0o640); err != nil {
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

// missingLimits returns a line of configuration for each limit that the files set too low.
func (s *Settings) missingLimits(ctx context.Context, control ControlData) (lines string, err error) {
	names := slices.Sorted(maps.Keys(control.limits))
	configured := make([]string, len(names))
	var group errgroup.Group // each value takes a process, and a hand-over may wait for this start
	for i, name := range names {
		if control.limits[name] > 0 {
			group.Go(func() (err error) { configured[i], err = s.data.configured(ctx, name); return err })
		}
	}
	err = group.Wait()
	for i, name := range names {
		if n, err := strconv.Atoi(configured[i]); err == nil && n < control.limits[name] {
			lines += fmt.Sprintf("%s = '%d'\n", name, control.limits[name])
		}
	}
	return lines, err
}
