package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
)

// The setting data_directory overrides the server's -D. A server on another directory streams as
// usual, but its promotion fails. It also gets no standby.signal, and so can start as a primary.
//
// We refuse such a start instead of overriding the setting. An operator who has copied the database
// would otherwise take the old directory for unused, and delete it.

// CheckDataDirScript is a shell script that the unit runs before each start. $0 is the program
// postgres, $1 the data directory, and $2 the configuration file. It leaves errors in that file to
// the server.
const CheckDataDirScript = `dir=$("$0" -D "$1" -c config_file="$2" -C data_directory 2> /dev/null) || exit 0;
test "$dir" = "$1" || test "$dir" -ef "$1" ||
{ echo "data_directory is $dir, but understudy manages $1" >&2; exit 1; }`

const movedGuide = `see "The data directory was moved" in docs/guides/troubleshooting.md`

// movedProblem returns a problem if the operator has moved the data directory in a way that start
// and join would refuse, or "". It needs no server.
func (s *Settings) movedProblem(ctx context.Context) string {
	dir := s.cfg.DataDir
	switch {
	case errors.Is(s.checkDataDirectory(ctx), ErrOverridden):
		return fmt.Sprintf("data_directory in PostgreSQL's configuration is not %s, so this node cannot fail over; %s", dir, movedGuide)
	case isLink(dir), isOtherDevice(dir):
		return fmt.Sprintf("%s is a symbolic link or a mount point, so no check notices if its disk is full or hangs; %s", dir, movedGuide)
	}
	return ""
}

// hasMovedWAL reports whether pg_wal is outside the data directory. It needs no server.
func (d *DataDir) hasMovedWAL() bool {
	dir := filepath.Join(d.cfg.DataDir, "pg_wal")
	return isLink(dir) || isOtherDevice(dir)
}
