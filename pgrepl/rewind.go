package pgrepl

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// divergedAt matches the line in which pg_rewind names the fork.
var divergedAt = regexp.MustCompile(`servers diverged at WAL location (\S+)`)

// Rewind runs pg_rewind on a data directory that has diverged from a primary, and configures it to
// follow that primary. The server must be stopped; if it crashed, pg_rewind recovers it first. Use
// cluster.History.Contains to decide whether a rewind is needed.
//
// DATADIR.rewinding keeps the server from starting until the rewind is complete. After any error
// other than ErrNotDiverged and ErrNoSource, treat the data directory as unusable and call Clone.
// Unlike a clone, a rewind needs one of the source's max_connections.
//
// Rewind first makes sure that the source has taken a checkpoint since its promotion. Otherwise
// pg_rewind sees the old timeline in the source's pg_control and does nothing.
func (cp *Copier) Rewind(ctx context.Context, from Upstream, progress func(string)) (err error) {
	defer wrap(&err, "rewind to %s", from)
	unlock, err := cp.data.lock()
	if err != nil {
		return err
	}
	defer unlock()
	if progress == nil {
		progress = func(string) {}
	}
	if err := cp.checkBeforeRewind(ctx, from); err != nil {
		return err
	}
	oldestWAL, err := cp.prepareSource(ctx, from)
	if err != nil {
		return err
	}
	if err := cp.archivePending(ctx, progress); err != nil {
		return err
	}
	if err := cp.user.writeFile(rewindMark(cp.cfg.DataDir), time.Now().UTC().Format(time.RFC3339)+"\n", 0o644); err != nil {
		return err
	}
	if err := cp.user.remove(completeMark(cp.cfg.DataDir)); err != nil {
		return err
	}
	// pg_rewind runs crash recovery in single-user mode, which refuses to start a standby.
	signal := filepath.Join(cp.cfg.DataDir, standbySignal)
	if err := cp.user.remove(signal, filepath.Join(cp.cfg.DataDir, recoverySignal)); err != nil {
		return err
	}
	argv := []string{cp.cfg.bin("pg_rewind"), "--target-pgdata=" + cp.cfg.DataDir, "--config-file=" + cp.cfg.ConfigFile,
		"--source-server=" + cp.cfg.conninfo(from, setting{"dbname", "postgres"}, setting{"application_name", cluster.CloneName}), "--progress"}
	progress("rewinding to " + from.String())
	idle, sameTimeline, lacksWAL := false, false, false
	line := func(text string) {
		if fork := divergedAt.FindStringSubmatch(text); fork != nil {
			lacksWAL = lsnOrZero(fork[1]) < oldestWAL
		}
		idle = idle || strings.Contains(text, "no rewind required")
		sameTimeline = sameTimeline || strings.Contains(text, "on the same timeline")
		progress(text)
	}
	_, err = cp.user.Run(ctx, command.Op{Label: "rewind the data directory", Argv: argv, Line: line, Noise: progressLine, Env: pinned.Env()})
	if err != nil {
		return err
	}
	if sameTimeline {
		// The caller has seen the WAL diverge. If pg_rewind sees a single timeline, this is a
		// timeline collision.
		return fmt.Errorf("pg_rewind finds nothing to rewind in a directory that has diverged")
	}
	if lacksWAL && !idle {
		// pg_rewind does not notice this. The server would start, and wait for that WAL.
		return errors.New("the source no longer has the WAL that follows the fork")
	}
	if err := cp.user.writeFile(signal, "", 0o600); err != nil {
		return err
	}
	if idle {
		// Set no upstream: WAL that is not replayed yet may still be past the fork.
		return cmp.Or(cp.user.remove(rewindMark(cp.cfg.DataDir)), cp.data.MarkComplete(ctx), ErrNotDiverged)
	}
	if err := cp.data.resetOverridden(); err != nil { // postgresql.auto.conf came from the source
		return err
	}
	if err := cp.finishCopy(ctx, from); err != nil {
		return err
	}
	progress("the rewind is complete")
	return nil
}

// checkBeforeRewind returns why the data directory cannot be rewound to from. It changes nothing.
func (cp *Copier) checkBeforeRewind(ctx context.Context, from Upstream) error {
	if cp.data.postmaster() != 0 {
		return ErrRunning
	}
	if exists(rewindMark(cp.cfg.DataDir)) {
		return ErrRewinding
	}
	src, err := cp.querySource(ctx, from)
	if err != nil {
		return err
	}
	id, err := cp.user.systemID(cp.cfg.DataDir)
	if err != nil {
		return err
	}
	if id != src.systemID {
		return fmt.Errorf("%w: this data directory has system identifier %s and the source %s", ErrForeign, id, src.systemID)
	}
	return cp.checkRewindable(ctx, src)
}

// checkRewindable rejects a standby that did not shut down cleanly. pg_rewind would start it in
// single-user mode, which ends recovery. It would then write its own WAL on the source's timeline,
// and nothing could tell the two apart.
//
// It also rejects a directory that lacks the source's checksums. pg_rewind copies the source's
// pg_control, and every page that it keeps would then count as damaged.
func (cp *Copier) checkRewindable(ctx context.Context, src source) error {
	control, err := cp.data.ControlData(ctx)
	if err != nil {
		return err
	}
	if control.State == "in archive recovery" || exists(filepath.Join(cp.cfg.DataDir, "backup_label")) {
		return fmt.Errorf("%w: it is %q", ErrRecovering, control.State)
	}
	if src.checksums && !control.checksums {
		return errors.New("the source has data checksums and this data directory has none, so it needs a clone")
	}
	return nil
}

// source describes the upstream of a clone or a rewind.
type source struct {
	systemID  string
	size      int64 // bytes of all databases plus WAL
	checksums bool  // data_checksums
}

// querySource connects to an upstream as a standby would, and checks that it can be copied. It
// uses a replication connection, because clients may have taken all others.
func (cp *Copier) querySource(ctx context.Context, from Upstream) (src source, err error) {
	c, err := cp.connectUpstream(ctx, from, "database")
	if err != nil {
		return src, err
	}
	defer discard(c)
	var tablespaces int
	err = simpleRow(ctx, c, `select (select system_identifier::text from pg_control_system()),
		(select sum(pg_database_size(oid)) from pg_database)::bigint + (select coalesce(sum(size), 0) from pg_ls_waldir())::bigint,
		(select count(*) from pg_tablespace where oid >= 16384), current_setting('data_checksums')::bool`,
		&src.systemID, &src.size, &tablespaces, &src.checksums)
	if err != nil {
		return src, fmt.Errorf("ask the source: %w", err)
	}
	if from.SystemID != "" && from.SystemID != src.systemID {
		return src, fmt.Errorf("%w: the source has system identifier %s and %s is expected", ErrForeign, src.systemID, from.SystemID)
	}
	if tablespaces > 0 {
		return src, fmt.Errorf("the source has %d tablespaces outside of its data directory, which block a rewind and a clone; "+
			"move their tables into pg_default and drop them, as docs/guides/troubleshooting.md describes", tablespaces)
	}
	return src, nil
}

// prepareSource ensures the source's checkpoint, and returns where its WAL begins. It uses an
// ordinary session, as pg_rewind will. So a source that has none left refuses the rewind before the
// data directory changes.
func (cp *Copier) prepareSource(ctx context.Context, from Upstream) (wal.LSN, error) {
	c, err := cp.connectUpstream(ctx, from, "off")
	if err != nil {
		return 0, err
	}
	defer discard(c)
	if err := ensureCheckpoint(ctx, c); err != nil {
		return 0, err
	}
	start, _, err := walStart(ctx, c)
	if err != nil {
		return 0, fmt.Errorf("list the source's WAL: %w", err)
	}
	return start, nil
}

// ensureCheckpoint takes a checkpoint on the source if its pg_control still shows an old timeline.
func ensureCheckpoint(ctx context.Context, c *pgx.Conn) error {
	var standby, current bool
	const query = `select pg_is_in_recovery(), case when pg_is_in_recovery() then true else
		timeline_id = ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int end from pg_control_checkpoint()`
	if err := c.QueryRow(ctx, query).Scan(&standby, &current); err != nil {
		return fmt.Errorf("read the source's checkpoint: %w", err)
	}
	switch {
	case standby:
		return fmt.Errorf("the source is a standby")
	case current:
		return nil
	}
	if _, err := c.Exec(ctx, "checkpoint"); err != nil {
		return fmt.Errorf("take a checkpoint on the source: %w", err)
	}
	return nil
}

// connectUpstream opens a session on another node as ReplicaRole, with this server's certificate.
// replication is the connection parameter of that name.
func (cp *Copier) connectUpstream(ctx context.Context, from Upstream, replication string) (*pgx.Conn, error) {
	ca, err := cp.user.ReadFile(cp.cfg.own("ca.crt"))
	pair, pairErr := cp.user.ReadFile(cp.cfg.pairFile())
	if err := cmp.Or(err, pairErr); err != nil {
		return nil, fmt.Errorf("connect to %s: %w", from, err)
	}
	cert, err := tls.X509KeyPair(pair, pair)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", from, err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	conf, err := pgx.ParseConfig("sslmode=disable")
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", from, err)
	}
	conf.Host, conf.Port, conf.User, conf.Database, conf.Password = from.Address, uint16(from.Port), ReplicaRole, "postgres", ""
	conf.TLSConfig = &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{cert}, ServerName: from.Address, MinVersion: tls.VersionTLS12}
	conf.Fallbacks, conf.ConnectTimeout = nil, connectTimeout
	conf.RuntimeParams = pinned.Parameters(map[string]string{"application_name": ownApp, "replication": replication})
	conf.DialFunc = (&net.Dialer{KeepAlive: 2 * time.Second}).DialContext
	c, err := pgx.ConnectConfig(ctx, conf)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoSource, classify(err))
	}
	return c, nil
}
