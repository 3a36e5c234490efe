package pgrepl

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// identifyOn runs IDENTIFY_SYSTEM on a replication connection.
func identifyOn(ctx context.Context, c *pgx.Conn) (wal.Position, error) {
	res, err := c.PgConn().Exec(ctx, "IDENTIFY_SYSTEM").ReadAll()
	if err != nil {
		return wal.Position{}, fmt.Errorf("identify system: %w", err)
	}
	if len(res) != 1 || len(res[0].Rows) != 1 || len(res[0].Rows[0]) < 3 {
		return wal.Position{}, fmt.Errorf("identify system: unexpected answer")
	}
	row := res[0].Rows[0]
	tl, err := strconv.ParseUint(string(row[1]), 10, 32)
	if err != nil {
		return wal.Position{}, fmt.Errorf("identify system: timeline %q", row[1])
	}
	lsn, err := wal.ParseLSN(string(row[2]))
	if err != nil {
		return wal.Position{}, fmt.Errorf("identify system: %w", err)
	}
	return wal.Position{Timeline: wal.Timeline(tl), LSN: lsn}, nil
}

// History returns the ancestors of a timeline. Timeline 1 has none. The error wraps fs.ErrNotExist
// if the data directory does not know the timeline. It needs no running server.
func (d *DataDir) History(ctx context.Context, tl wal.Timeline) (wal.History, error) {
	text, err := d.historyText(tl)
	if err != nil {
		return nil, err
	}
	return wal.ParseHistory(text)
}

// timelineSQL returns the timeline in hexadecimal, or "" on a standby that does not stream.
const timelineSQL = `select case when pg_is_in_recovery()
	then coalesce((select to_hex(received_tli) from pg_stat_wal_receiver where status = 'streaming'), '')
	else substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) end`

// historyProblem returns a problem if the history file of a timeline is gone, or "". PostgreSQL
// runs and streams without it.
func (d *DataDir) historyProblem(ctx context.Context, tl wal.Timeline) string {
	if _, err := d.History(ctx, tl); !isMissing(err) {
		return ""
	}
	return filepath.Join(d.cfg.DataDir, "pg_wal", tl.HistoryFile()) + ` is missing, so this node answers no election; ` +
		`see "A history file is missing" in docs/guides/troubleshooting.md`
}

// ControlData reads pg_control, which lags behind a running server.
func (d *DataDir) ControlData(ctx context.Context) (ControlData, error) {
	return d.controlData(ctx, d.cfg.DataDir)
}

func (d *DataDir) controlData(ctx context.Context, dir string) (ControlData, error) {
	out, err := d.user.Run(ctx, command.Op{Label: "read pg_control", Argv: []string{d.cfg.bin("pg_controldata"), "-D", dir}})
	if err != nil {
		return ControlData{}, err
	}
	return parseControlData(out)
}

// limitNames maps labels of pg_controldata to the settings that must be at least as high on a
// standby as on its primary.
var limitNames = map[string]string{
	"max_connections setting":      "max_connections",
	"max_worker_processes setting": "max_worker_processes",
	"max_wal_senders setting":      "max_wal_senders",
	"max_prepared_xacts setting":   "max_prepared_transactions",
	"max_locks_per_xact setting":   "max_locks_per_transaction",
}

func parseControlData(text string) (ControlData, error) {
	d := ControlData{limits: map[string]int{}}
	var errs []error
	lsn := func(v string) wal.LSN {
		l, err := wal.ParseLSN(v)
		errs = append(errs, err)
		return l
	}
	number := func(v string) int {
		n, err := strconv.Atoi(v)
		errs = append(errs, err)
		return n
	}
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(line, ":")
		value = strings.TrimSpace(value)
		switch key {
		case "Database system identifier":
			d.SystemID = value
		case "Database cluster state":
			d.State = value
		case "Latest checkpoint location":
			d.Checkpoint = lsn(value)
		case "Latest checkpoint's TimeLineID":
			d.Timeline = wal.Timeline(number(value))
		case "Data page checksum version":
			d.checksums = number(value) > 0
		case "Bytes per WAL segment":
			d.SegmentSize = wal.LSN(number(value))
		case "Minimum recovery ending location":
			d.MinRecoveryEnd.LSN = lsn(value)
		case "Min recovery ending loc's timeline":
			d.MinRecoveryEnd.Timeline = wal.Timeline(number(value))
		}
		if name, ok := limitNames[key]; ok {
			d.limits[name] = number(value)
		}
	}
	if err := errors.Join(errs...); err != nil {
		return ControlData{}, fmt.Errorf("read pg_control: %w", err)
	}
	if d.SystemID == "" || d.State == "" || d.Timeline == 0 {
		return ControlData{}, fmt.Errorf("read pg_control: unexpected output of pg_controldata")
	}
	return d, nil
}

// systemID reads the system identifier, which is the first eight bytes of pg_control in every
// version of PostgreSQL. The format's version follows, and shows whether the file was overwritten.
// The error wraps fs.ErrNotExist if there is no data directory.
func (u *systemUser) systemID(dataDir string) (string, error) {
	var f *os.File
	if err := u.Do(func() (err error) {
		f, err = command.OpenRegular(filepath.Join(dataDir, "global", "pg_control"), os.O_RDONLY)
		return err
	}); err != nil {
		return "", fmt.Errorf("read system identifier: %w", err)
	}
	defer f.Close()
	var b [12]byte
	if _, err := io.ReadFull(f, b[:]); err != nil {
		return "", fmt.Errorf("read system identifier: %w", err)
	}
	if version := binary.NativeEndian.Uint32(b[8:]); version == 0 || version > 9999 { // 1700 in PostgreSQL 17
		return "", errors.New("read system identifier: pg_control is damaged")
	}
	return strconv.FormatUint(binary.NativeEndian.Uint64(b[:]), 10), nil
}

// SystemID returns the system identifier in pg_control, or "" if it cannot be read.
func (d *DataDir) SystemID() string {
	id, _ := d.user.systemID(d.cfg.DataDir)
	return id
}

// configured returns a setting's value in the configuration files. It needs no running server.
func (d *DataDir) configured(ctx context.Context, name string) (string, error) {
	return d.configuredIn(ctx, d.cfg.DataDir, name)
}

// configuredIn is like configured, but reads the postgresql.auto.conf in dir, if there is one.
func (d *DataDir) configuredIn(ctx context.Context, dir, name string) (string, error) {
	argv := []string{d.cfg.bin("postgres"), "-D", dir, "-c", "config_file=" + d.cfg.ConfigFile, "-C", name}
	if dir != d.cfg.DataDir {
		argv = append(argv, "-c", "data_directory="+dir)
	}
	out, err := d.user.Run(ctx, command.Op{Label: "read setting " + name, Argv: argv})
	return strings.TrimSpace(out), err
}

func isMissing(err error) bool { return errors.Is(err, fs.ErrNotExist) }

func (d *DataDir) historyText(tl wal.Timeline) (string, error) {
	if tl <= 1 {
		return "", nil
	}
	text, err := d.user.ReadFile(filepath.Join(d.cfg.DataDir, "pg_wal", tl.HistoryFile()))
	if err != nil {
		return "", fmt.Errorf("read history of timeline %d: %w", tl, err)
	}
	return strings.TrimRight(string(text), "\n") + "\n", nil
}
