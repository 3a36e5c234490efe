// Package app is the notes example, a typical application for understudy. It keeps rows in
// PostgreSQL and attachments in a folder. It knows nothing about the cluster: it asks its local
// database whether it may write.
package app

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Note is one note.
type Note struct {
	ID         int64     `json:"id"`
	Text       string    `json:"text"`
	Attachment string    `json:"attachment,omitempty"` // the uploaded file's name
	Created    time.Time `json:"created"`

	file string // its name in the folder
}

// Digest summarizes all notes at one moment.
type Digest struct {
	At       time.Time `json:"at"`
	Notes    int64     `json:"notes"`
	Checksum string    `json:"checksum"`
}

// ErrStandby means that this node's database does not accept writes.
var ErrStandby = errors.New("this node is a standby; write to the active node")

// ErrUnavailable means that the database did not answer. A write may or may not have been applied.
var ErrUnavailable = errors.New("the database does not answer")

// ErrNotFound means that a note or an attachment does not exist.
var ErrNotFound = errors.New("there is no such note or attachment")

// ErrNotHere means that an attachment exists, but has not reached this node yet.
var ErrNotHere = errors.New("the attachment has not arrived on this node yet")

// ErrNotCopied means that no standby has confirmed an upload.
var ErrNotCopied = errors.New("the attachment could not be copied to a standby")

// Store keeps notes.
type Store struct {
	pool  *pgxpool.Pool
	files string

	// FilesWait is the URL of understudy's /files/wait on this node. If it is set, an attachment
	// survives even a power cut right after its upload.
	FilesWait string
}

// Open returns a store on a database and a folder. It does not connect yet.
func Open(ctx context.Context, database, files string) (*Store, error) {
	conf, err := pgxpool.ParseConfig(database)
	if err != nil {
		return nil, fmt.Errorf("read the database's address: %w", err)
	}
	conf.MaxConns = 4
	conf.ConnConfig.ConnectTimeout = 2 * time.Second
	pool, err := pgxpool.NewWithConfig(ctx, conf)
	if err != nil {
		return nil, fmt.Errorf("open database: %w", err)
	}
	return &Store{pool: pool, files: files}, nil
}

// Close closes all connections.
func (s *Store) Close() { s.pool.Close() }

const schema = `
create schema if not exists notes;
create table if not exists notes.note (
	id         bigint generated always as identity primary key,
	text       text not null,
	attachment text not null default '',
	file       text not null default '',
	created    timestamptz not null default now()
);
create table if not exists notes.digest (
	at       timestamptz primary key default clock_timestamp(),
	notes    bigint not null,
	checksum text not null
)`

// createLock is the advisory lock that serializes schema creation.
const createLock = 0x6e6f746573

// Create creates missing tables. If tables are missing on a standby, the error wraps ErrStandby.
func (s *Store) Create(ctx context.Context) error {
	return classify(pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		var there, standby bool
		if err := tx.QueryRow(ctx, `select to_regclass('notes.digest') is not null, pg_is_in_recovery()`).Scan(&there, &standby); err != nil || there {
			return err
		}
		if standby {
			return ErrStandby
		}
		if _, err := tx.Exec(ctx, `select pg_advisory_xact_lock($1)`, createLock); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, schema)
		return err
	}), "create tables")
}

// Writable returns nil if this node accepts writes. Otherwise the error wraps ErrStandby or
// ErrUnavailable.
func (s *Store) Writable(ctx context.Context) error {
	var standby bool
	if err := s.pool.QueryRow(ctx, `select pg_is_in_recovery()`).Scan(&standby); err != nil {
		return classify(err, "look at the database")
	}
	if standby {
		return ErrStandby
	}
	return nil
}

// Add stores a note. The attachment is durable before the row that refers to it is committed.
// Errors wrap ErrStandby or ErrUnavailable.
func (s *Store) Add(ctx context.Context, text, name string, attachment io.Reader) (Note, error) {
	if err := s.Writable(ctx); err != nil {
		return Note{}, err
	}
	n := Note{Text: text}
	if attachment != nil {
		n.Attachment, n.file = filepath.Base(name), rand.Text()+strings.ToLower(filepath.Ext(filepath.Base(name)))
		if err := s.keepFile(n.file, attachment); err != nil {
			return Note{}, err
		}
		// First the file, then the row: no node ever has a row without its file.
		if err := s.waitForStandby(ctx); err != nil {
			_ = os.Remove(filepath.Join(s.files, n.file))
			return Note{}, fmt.Errorf("%w: %w", ErrNotCopied, err)
		}
	}
	err := s.pool.QueryRow(ctx, `insert into notes.note (text, attachment, file) values ($1, $2, $3) returning id, created`,
		n.Text, n.Attachment, n.file).Scan(&n.ID, &n.Created)
	var refused *pgconn.PgError
	if errors.As(err, &refused) && n.file != "" {
		// The server rejected the row, so nothing refers to the file. After any other error the row may
		// exist.
		_ = os.Remove(filepath.Join(s.files, n.file))
	}
	return n, classify(err, "keep note")
}

// waitForStandby returns when a standby has every file that was written so far.
func (s *Store) waitForStandby(ctx context.Context) error {
	if s.FilesWait == "" {
		return nil
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.FilesWait, nil)
	if err != nil {
		return err
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return errors.New(answer.Status)
	}
	return nil
}

// keepFile writes a file into the folder and syncs it.
func (s *Store) keepFile(name string, content io.Reader) (err error) {
	temp, err := os.CreateTemp(s.files, ".notes-*.tmp")
	if err != nil {
		return fmt.Errorf("keep attachment: %w", err)
	}
	defer func() {
		if err != nil {
			_ = os.Remove(temp.Name())
		}
	}()
	_, err = io.Copy(temp, content)
	err = errors.Join(err, temp.Chmod(0o644), temp.Sync(), temp.Close())
	if err != nil {
		return fmt.Errorf("keep attachment: %w", err)
	}
	if err := os.Rename(temp.Name(), filepath.Join(s.files, name)); err != nil {
		return fmt.Errorf("keep attachment: %w", err)
	}
	dir, err := os.Open(s.files)
	if err != nil {
		return fmt.Errorf("keep attachment: %w", err)
	}
	if err := errors.Join(dir.Sync(), dir.Close()); err != nil {
		return fmt.Errorf("keep attachment: %w", err)
	}
	return nil
}

// List returns the newest notes first.
func (s *Store) List(ctx context.Context, limit int) ([]Note, error) {
	rows, err := s.pool.Query(ctx, `select id, text, attachment, file, created from notes.note order by id desc limit $1`, limit)
	if err != nil {
		return nil, classify(err, "list notes")
	}
	list, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (Note, error) {
		var n Note
		return n, row.Scan(&n.ID, &n.Text, &n.Attachment, &n.file, &n.Created)
	})
	return list, classify(err, "list notes")
}

// Attachment opens the attachment of a note. The error wraps ErrNotFound or
// ErrNotHere.
func (s *Store) Attachment(ctx context.Context, id int64) (name string, file *os.File, err error) {
	var kept string
	err = s.pool.QueryRow(ctx, `select attachment, file from notes.note where id = $1`, id).Scan(&name, &kept)
	if errors.Is(err, pgx.ErrNoRows) || err == nil && kept == "" {
		return "", nil, ErrNotFound
	}
	if err != nil {
		return "", nil, classify(err, "find attachment")
	}
	file, err = os.Open(filepath.Join(s.files, kept))
	if errors.Is(err, os.ErrNotExist) {
		return "", nil, ErrNotHere
	}
	if err != nil {
		return "", nil, fmt.Errorf("open attachment: %w", err)
	}
	return name, file, nil
}

// digestsKept is how many digests are retained.
const digestsKept = 1000

// Sum writes a digest of all notes and returns it.
func (s *Store) Sum(ctx context.Context) (Digest, error) {
	var d Digest
	err := pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		err := tx.QueryRow(ctx, `insert into notes.digest (notes, checksum)
			select count(*), md5(coalesce(string_agg(id || ':' || md5(text) || ':' || file, ',' order by id), '')) from notes.note
			returning at, notes, checksum`).Scan(&d.At, &d.Notes, &d.Checksum)
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `delete from notes.digest where at <= (select at from notes.digest order by at desc offset $1 limit 1)`, digestsKept)
		return err
	})
	return d, classify(err, "write digest")
}

// PostgreSQL's error code for a write in a read-only transaction.
const readOnlyTransaction = "25006"

// classify wraps a database error in the matching sentinel.
func classify(err error, what string) error {
	var p *pgconn.PgError
	switch {
	case err == nil:
		return nil
	case errors.Is(err, ErrStandby):
		return err
	case errors.As(err, &p) && p.Code == readOnlyTransaction:
		return fmt.Errorf("%s: %w", what, ErrStandby)
	case errors.As(err, &p) && !strings.HasPrefix(p.Code, "57P") && !strings.HasPrefix(p.Code, "28"):
		// 57P: the server is starting or shutting down. 28: it currently denies clients.
		return fmt.Errorf("%s: %w", what, err)
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("%s: %w", what, err)
	}
	return fmt.Errorf("%s: %w: %w", what, ErrUnavailable, err)
}
