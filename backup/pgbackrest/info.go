package pgbackrest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// ErrEmpty means that the repository does not exist yet, or is not mounted.
var ErrEmpty = errors.New("there are no backups of the database")

// Info lists what the repository holds of its current database.
type Info struct {
	SystemID string
	Major    int
	Backups  []backups.BaseBackup // oldest first

	SegmentSize wal.LSN // zero if no backup shows it

	// Databases has an entry without backups for each database so far. The current one is the last.
	// One that returns to the repository gets another entry, but a restore reads the WAL of both.
	Databases []Info

	archive string // the directory of the WAL
}

// stanzaInfo is the part of "pgbackrest info" that we use.
type stanzaInfo struct {
	Status struct {
		Code int `json:"code"`
	} `json:"status"`
	Repo []struct {
		Status struct {
			Message string `json:"message"`
		} `json:"status"`
	} `json:"repo"`
	DB []struct {
		ID       int         `json:"id"`
		SystemID json.Number `json:"system-id"`
		Version  string      `json:"version"`
	} `json:"db"`
	Backup []backupInfo `json:"backup"`
}

type backupInfo struct {
	Label      string                        `json:"label"`
	Type       string                        `json:"type"`
	Error      bool                          `json:"error"` // a page has a wrong checksum
	Annotation struct{ Node string }         `json:"annotation"`
	Database   struct{ ID int }              `json:"database"`
	Timestamp  struct{ Start, Stop int64 }   `json:"timestamp"`
	Archive    struct{ Start, Stop string }  `json:"archive"`
	LSN        struct{ Start, Stop wal.LSN } `json:"lsn"`
	Info       struct {
		Size       int64                 `json:"size"`
		Repository struct{ Delta int64 } `json:"repository"`
	} `json:"info"`
}

// The values of status.code in "pgbackrest info" that mean trouble.
const (
	statusMissingPath = 1
	statusMissingData = 3
	statusOther       = 99
)

// undecryptable matches what a wrong key causes. A refused TLS certificate is a CryptoError too.
var undecryptable = regexp.MustCompile(`\[(Crypto|Format)Error\] unable to load info file`)

// Info lists the base backups.
func (r *Repository) Info(ctx context.Context) (info Info, err error) {
	out, err := r.run(ctx, command.Op{Label: "list the backups", Argv: []string{"info", "--output=json", giveUpSoon}})
	if err != nil {
		return info, err
	}
	if undecryptable.MatchString(out) { // out may quote garbage, and be no JSON
		return info, backups.ErrWrongKey
	}
	var stanzas []stanzaInfo
	if err := json.Unmarshal([]byte(out), &stanzas); err != nil || len(stanzas) != 1 || len(stanzas[0].Repo) != 1 {
		return info, fmt.Errorf("list the backups: unexpected output of pgBackRest: %.200s", out)
	}
	s := stanzas[0]
	switch message, _, _ := strings.Cut(s.Repo[0].Status.Message, "\n"); {
	case s.Status.Code == statusOther:
		return info, fmt.Errorf("list the backups: pgBackRest: %s", message)
	case s.Status.Code == statusMissingPath, s.Status.Code == statusMissingData, len(s.DB) == 0:
		return info, ErrEmpty
	}
	for _, db := range s.DB {
		info.SystemID, info.archive = db.SystemID.String(), fmt.Sprintf("archive/%s/%s-%d", stanza, db.Version, db.ID)
		info.Databases = append(info.Databases, Info{SystemID: info.SystemID, archive: info.archive})
	}
	db := s.DB[len(s.DB)-1]
	info.Major, _ = strconv.Atoi(db.Version)
	for _, b := range s.Backup {
		if last, err := backups.ParseSegment(b.Archive.Stop, 1); err == nil && b.Database.ID == db.ID {
			info.SegmentSize = max(info.SegmentSize, backups.SegmentSize(b.Archive.Start, b.LSN.Start))
			info.Backups = append(info.Backups, backups.BaseBackup{
				ID: b.Label, Full: b.Type == "full", Node: b.Annotation.Node, Size: b.Info.Size, Stored: b.Info.Repository.Delta,
				Began: time.Unix(b.Timestamp.Start, 0), Ended: time.Unix(b.Timestamp.Stop+1, 0), // pgBackRest rounds down
				Start: b.LSN.Start, Stop: wal.Position{Timeline: last.Timeline, LSN: b.LSN.Stop}, DamagedPages: b.Error,
			})
		}
	}
	return info, nil
}

// infoError matches only at the beginning, because the names of the databases follow. The output as
// JSON is invalid if one of them has a control character.
var infoError = regexp.MustCompile(`^stanza: \w+\s+status: error \(other\)\s+(.*\s+.*)`)

// CheckManifest loads the manifest of a backup, as a restore does. pgBackRest writes the names of
// the databases there without escaping a line break, and does not notice that.
func (r *Repository) CheckManifest(ctx context.Context, id string) error {
	const label = "read its manifest"
	out, err := r.run(ctx, command.Op{Label: label, Argv: []string{"info", "--output=text", "--set=" + id}})
	if m := infoError.FindStringSubmatch(out); m != nil {
		return fmt.Errorf("%s: pgBackRest: %s", label, cluster.OneLine(m[1]))
	}
	return err
}

// archivedSegment does not match the temporary file that a failed copy leaves.
var archivedSegment = regexp.MustCompile(`(?m)/([0-9A-F]{24})-[0-9a-f]{40}\.zst$`)

// Segments lists the archive, sorted by timeline and position.
func (r *Repository) Segments(ctx context.Context, info Info, size wal.LSN) (all []backups.Segment, err error) {
	out, err := r.run(ctx, command.Op{Label: "list the archived WAL", Argv: []string{"repo-ls", "--recurse", "--sort=asc", giveUpSoon, info.archive}})
	for _, m := range archivedSegment.FindAllStringSubmatch(out, -1) {
		if s, err := backups.ParseSegment(m[1], size); err == nil {
			all = append(all, s)
		}
	}
	return all, err
}

// IsDamaged reports whether an archived segment differs from the checksum in its name. pgBackRest
// does not compare them when it fetches one. dataDir must hold a restored backup.
func (r *Repository) IsDamaged(ctx context.Context, info Info, s backups.Segment, dataDir string) (bool, error) {
	label, file := "check WAL segment "+s.Name(), filepath.Join(dataDir, "pg_wal", "checked")
	if _, err := r.run(ctx, command.Op{Label: label, Argv: []string{"archive-get", "--pg1-path=" + dataDir, s.Name(), file}}); err != nil {
		return false, err
	}
	out, err := r.User.Run(ctx, command.Op{Label: label, Argv: []string{"sha1sum", "--zero", file}})
	if err := errors.Join(err, r.User.Do(func() error { return os.Remove(file) })); err != nil {
		return false, err
	}
	sum, _, _ := strings.Cut(out, " ")
	names, err := r.run(ctx, command.Op{Label: label, Argv: []string{"repo-ls", giveUpSoon, info.archive + "/" + s.Name()[:16]}})
	return !strings.Contains(names, s.Name()+"-"+sum), err
}

// Spans returns when the segments of each timeline were archived.
func (r *Repository) Spans(ctx context.Context, info Info) (map[wal.Timeline]backups.Span, error) {
	out, err := r.run(ctx, command.Op{Label: "list the archived WAL", Argv: []string{"repo-ls", "--recurse", "--output=json", info.archive}})
	if err != nil {
		return nil, err
	}
	var files map[string]struct{ Time int64 }
	if err := json.Unmarshal([]byte(out), &files); err != nil {
		return nil, fmt.Errorf("list the archived WAL: %w", err)
	}
	spans := map[wal.Timeline]backups.Span{}
	for name, file := range files {
		if m := archivedSegment.FindStringSubmatch(name); m != nil {
			s, _ := backups.ParseSegment(m[1], 1) // the pattern admits only valid names
			spans[s.Timeline] = spans[s.Timeline].With(time.Unix(file.Time, 0))
		}
	}
	return spans, nil
}

var archivedHistory = regexp.MustCompile(`(?m)^([0-9A-F]{8})\.history$`)

// Timelines lists the timelines whose history the archive has, in ascending order.
func (r *Repository) Timelines(ctx context.Context, info Info) (all []wal.Timeline, err error) {
	out, err := r.run(ctx, command.Op{Label: "list the archived timelines", Argv: []string{"repo-ls", "--sort=asc", giveUpSoon, info.archive}})
	for _, m := range archivedHistory.FindAllStringSubmatch(out, -1) {
		if tl, err := strconv.ParseUint(m[1], 16, 32); err == nil {
			all = append(all, wal.Timeline(tl))
		}
	}
	return all, err
}

// Branch reads the history of a timeline from the archive. It also returns the file's text.
func (r *Repository) Branch(ctx context.Context, info Info, tl wal.Timeline) (b backups.Branch, text string, err error) {
	if b.Timeline = tl; tl > 1 {
		file := info.archive + "/" + tl.HistoryFile()
		if text, err = r.run(ctx, command.Op{Label: fmt.Sprintf("read the history of timeline %d", tl), Argv: []string{"repo-get", file}}); err == nil {
			b.History, err = wal.ParseHistory(text)
		}
	}
	return b, text, err
}
