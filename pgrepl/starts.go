package pgrepl

import (
	"strconv"
	"strings"
)

// A mount or an unmount can put an earlier copy of the database at the data directory's path. That
// copy lacks commits which this node has confirmed. It may also be corrupt: a running server stays
// in its own directory, but writes pg_control by the absolute path. The copy then skips the WAL
// before that checkpoint, and nothing in it shows that reliably.
//
// So the server's unit counts its starts twice: in D.starts, which is on the database's disk, and
// next to the configuration. A data directory that has missed a start is outdated.

// CountStartScript is the shell script that the unit runs before each start. $0 is D.starts, and $1
// is the node's count. It fails only if the data directory is outdated.
//
// It makes D.starts durable first, so a power cut or a failed write never makes D outdated. It
// writes in place, which works on a full disk.
const CountStartScript = `{ read -r disk < "$0"; read -r node < "$1"; } 2> /dev/null;
if test "${disk:-0}" -lt "${node:-0}"; then
echo "the data directory is outdated: $0 is behind $1; is the right disk mounted?" >&2; exit 1; fi;
for file in "$0" "$1"; do
echo $((disk + 1)) 1<> "$file" && sync "$file" "$(dirname "$file")" || break; done`

func startsMark(dataDir string) string { return dataDir + ".starts" }

// missedStarts returns the node's count of starts, and whether that of the data directory is lower.
func (d *DataDir) missedStarts() (count int, missed bool) {
	count = d.readCount(d.cfg.own("starts")) // first, because the unit writes it last
	return count, d.readCount(startsMark(d.cfg.DataDir)) < count
}

// readCount returns zero for a file that cannot be read, as CountStartScript does.
func (d *DataDir) readCount(file string) int {
	text, _ := d.user.ReadFile(file)
	count, _ := strconv.Atoi(strings.TrimSpace(string(text)))
	return count
}

// markCurrent gives a new data directory the node's count of starts.
func (d *DataDir) markCurrent() error {
	count, missed := d.missedStarts()
	if !missed {
		return nil
	}
	return d.user.writeFile(startsMark(d.cfg.DataDir), strconv.Itoa(count)+"\n", 0o600)
}
