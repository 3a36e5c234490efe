package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Monitor observes the server and changes nothing.
type Monitor struct {
	// LoginsWait is DataDir.LoginsWait. A process that cannot see the server's processes must
	// replace it before it calls Query.
	LoginsWait func(context.Context) (bool, error)

	cfg      *Config
	sessions *sessions
	data     *DataDir
	access   *Access

	logins     loginWatch
	standbyPID atomic.Int64           // the postmaster that last answered as a standby; see HasStoppedLogins
	replaying  atomic.Pointer[stream] // last stream whose timeline replay had reached
	receiver   ages[int]              // of a server that starts
	walWait    ages[wal.LSN]          // the flush position while processes wait to write WAL
}

// Observe returns the server's current state, usually in one round trip on a pooled session. It
// never fails: what it cannot read is unknown, and Problem gives the reason. It waits for a hung
// server until ctx ends, so set a deadline.
func (m *Monitor) Observe(ctx context.Context) Observation {
	o, err := m.observe(ctx)
	if err != nil {
		m.replaying.Store(nil)
		// Discard a partial result, because the server may have changed between the queries.
		o = Observation{State: stateOf(err), Problem: err.Error()}
	} else {
		o.State = StateUp
	}
	if o.State == StateStarting {
		if _, status := m.data.readPIDFile(); status == "stopping" { // classify knows only English
			o.State = StateStopping
		}
	}
	if o.State == StateStarting {
		at, isIdle := m.observeStartup()
		o.Replayed = at.LSN
		if newest, err := m.data.newestTimeline(); isIdle && err == nil {
			o.IdleAt = wal.Position{Timeline: max(at.Timeline, newest), LSN: at.LSN}
		}
	}
	if m.data.slowPromotion.Load() {
		o.StartupFiles = m.data.startupFiles()
	}
	if o.ReplayPaused {
		o.LowLimit = cmp.Or(m.lowLimit(ctx), o.LowLimit)
	}
	if open, err := m.access.clientsAllowed(); err == nil {
		o.AllowClients = cluster.TriOf(open)
	}
	return o
}

// LacksSocket reports whether a server has finished its start, and does not listen on our socket.
// Observe takes it for stopped. Such a server has usually started without understudy's settings.
func (m *Monitor) LacksSocket(ctx context.Context) bool {
	pid, status := m.data.readPIDFile()
	if status != "ready" && status != "standby" || pid != m.data.ServerPID() { // "standby": hot_standby is off
		return false
	}
	c, err := m.sessions.connect(ctx)
	if err == nil {
		discard(c)
	}
	_, after := m.data.readPIDFile() // it may have begun to stop
	return errors.Is(err, ErrNotRunning) && after == status && pid == m.data.ServerPID()
}

// MissedAddress reports whether a running server should listen on the node's address, and would
// after a restart, but does not. At a boot, the server may start before the host has that address,
// or before a name for it resolves. PostgreSQL then only logs a warning.
func (m *Monitor) MissedAddress(ctx context.Context) bool {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", m.hostPort())
	if err != nil { // the server listens there, or cannot
		return false
	}
	l.Close()
	var hosts []string
	const query = `select regexp_split_to_array(current_setting('listen_addresses'), '[\s,"]+')`
	if m.sessions.row(ctx, query, nil, &hosts) != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	return slices.ContainsFunc(hosts, func(host string) bool {
		addresses, _ := net.DefaultResolver.LookupHost(ctx, host) // it returns an IP address as it is
		return slices.Contains(addresses, m.cfg.Address)
	})
}

// lookupTimeout keeps a silent name server from failing an observation, which has a second.
const lookupTimeout = 500 * time.Millisecond

func (m *Monitor) hostPort() string { return net.JoinHostPort(m.cfg.Address, strconv.Itoa(m.cfg.Port)) }

// unansweredSQL holds for a new WAL receiver that has not received a message: both of its times are
// still its start time. PostgreSQL calls it "streaming", although the upstream may be about to
// refuse it. A receiver that lives for a second was accepted, and has nothing to receive.
const unansweredSQL = `w.last_msg_send_time = w.last_msg_receipt_time and w.last_msg_receipt_time > now() - interval '1s'`

// walWaitSQL holds while a process waits for another one that writes WAL. The view
// pg_stat_activity would wait for a lock on pg_database.
const walWaitSQL = `exists(select from pg_stat_get_activity(null)
	where wait_event_type = 'LWLock' and wait_event in ('WALInsert', 'WALBufMapping', 'WALWrite'))`

// observeSQL reads the end of WAL last, so a standby that has flushed more has diverged.
const observeSQL = `select r, (select system_identifier::text from pg_control_system()),
	case when r then '' else substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8) end,
	case when r then coalesce(pg_last_wal_replay_lsn()::text, '') else '' end,
	current_setting('synchronous_standby_names'), current_setting('primary_conninfo'), ` + slotsForUsSQL + `,
	case when ` + unansweredSQL + ` then 'starting' else coalesce(w.status, '') end,
	w.last_msg_receipt_time, w.last_msg_send_time, coalesce(w.latest_end_lsn::text, ''),
	(select coalesce(array_agg(concat_ws(' ', case when sync_priority > 0 then 'sync' else 'async' end, coalesce(state, 'startup'),
		coalesce(flush_lsn, '0/0'), coalesce(replay_lsn, '0/0'), coalesce(host(client_addr), 'local'), application_name)
		order by application_name), '{}') from pg_stat_replication where usename = '` + ReplicaRole + `'),
	case when r then pg_get_wal_replay_pause_state() = 'paused' else false end,
	r and ` + replayConflictSQL + `, not r and ` + walWaitSQL + `,
	coalesce(w.pid, 0), coalesce(w.received_tli, 0), coalesce(w.written_lsn::text, ''),
	case when r then coalesce(w.flushed_lsn::text, '') else pg_current_wal_flush_lsn()::text end
	from (select pg_is_in_recovery()) t(r) left join pg_stat_wal_receiver w on true`

// walHangsAfter is how long a primary may flush nothing while processes wait to write WAL.
const walHangsAfter = 5 * time.Second

func (m *Monitor) observe(ctx context.Context) (Observation, error) {
	var o Observation
	var standby, waitsForWAL bool
	var timeline, written, flushed, replayed, names, conninfo, upstreamEnd string
	var receivedAt, sentAt *time.Time
	var replicas []string
	var slots int
	var now stream
	// Planning this query costs more than running it, so each session prepares it once.
	err := m.sessions.row(ctx, observeSQL, []any{pgx.QueryExecModeCacheStatement}, &standby, &o.SystemID, &timeline, &replayed, &names, &conninfo,
		&slots, &o.Receiver, &receivedAt, &sentAt, &upstreamEnd, &replicas, &o.ReplayPaused, &o.ReplayConflict,
		&waitsForWAL, &now.receiver, &now.timeline, &written, &flushed)
	if err != nil {
		return o, err
	}
	o.Primary = cluster.TriOf(!standby)
	o.Upstream = upstreamOf(conninfo)
	if receivedAt != nil && sentAt != nil {
		ahead := sentAt.Sub(*receivedAt)
		o.Ahead = &ahead
	}
	if q, ok := minimumQuorum(names); ok {
		o.Quorum = &q
	}
	for _, r := range replicas {
		o.Replicas = append(o.Replicas, parseReplica(r))
	}
	o.Replayed, o.UpstreamEnd, o.Receiving = lsnOrZero(replayed), lsnOrZero(upstreamEnd), lsnOrZero(written)
	if !standby {
		o.Position = wal.Position{Timeline: timelineOf(timeline), LSN: lsnOrZero(flushed)}
		// A wait ends with a flush. So waits at the same flush position are one wait.
		o.WALHangs = waitsForWAL && m.walWait.oldest(o.Position.LSN) > walHangsAfter
		// A primary needs no replication connections from its time as a standby, and PostgreSQL wakes
		// each of them on every commit.
		m.sessions.ident.drain()
		return o, nil
	}
	if slots < m.data.neededSlots() { // its promotion would fail
		o.LowLimit = slotsLimit
	}
	if last := m.replaying.Load(); o.Streaming() && last != nil && *last == now {
		o.Position = wal.Position{Timeline: now.timeline, LSN: max(lsnOrZero(flushed), o.Replayed)}
		m.sessions.ident.drain()
		return o, nil
	}
	at, err := m.sessions.identify(ctx)
	if o.Position = at; err == nil && at.Timeline == now.timeline {
		m.replaying.Store(&now)
	}
	return o, err
}

// stream is a WAL receiver on one timeline. Once replay has reached that timeline, plain SQL gives
// the same position as IDENTIFY_SYSTEM.
type stream struct {
	receiver int // PID
	timeline wal.Timeline
}

// parseReplica parses a replica as observeSQL prints it. The name is last and may contain spaces.
func parseReplica(text string) Replica {
	f := strings.SplitN(text, " ", 6)
	return Replica{Sync: f[0] == "sync", State: f[1], Flushed: lsnOrZero(f[2]), Replayed: lsnOrZero(f[3]), Address: f[4], Name: f[5]}
}

// lsnOrZero parses an LSN that PostgreSQL printed. An empty text gives zero, which means unknown.
func lsnOrZero(text string) wal.LSN {
	lsn, _ := wal.ParseLSN(text)
	return lsn
}

// Ping opens and closes a TCP connection to the server's port on the node's address. It also fails
// if another user has that port.
//
// It passes without a connection while clients wait in the port's queue. The kernel drops attempts
// while that queue is full, and load must not cause a failover. Query notices a hung postmaster.
func (m *Monitor) Ping(ctx context.Context) error {
	if busy, err := m.checkListener(); busy || err != nil {
		return err
	}
	var d net.Dialer
	c, err := d.DialContext(ctx, "tcp", m.hostPort())
	if err != nil {
		return fmt.Errorf("connect to the port of postgresql: %w", err)
	}
	return c.Close()
}

// Query checks that the server answers an empty select, and that it has admitted a new session
// lately. Call it regularly.
//
// A lock on a catalog must not fail it, because the standbys replay that lock, and would keep it
// after a failover. Such a lock blocks logins and even "select 1". So the query has no column, and
// has a session that no other call can lose by a timeout. It still takes a snapshot, and so hangs
// when all other queries do.
func (m *Monitor) Query(ctx context.Context) error {
	const query = "select"
	err := m.sessions.check.with(ctx, func(c *pgx.Conn) error { return c.PgConn().Exec(ctx, query).Close() })
	if isFull(err) { // a refusal is no answer: hung sessions fill a server too
		err = m.sessions.sql(ctx, query)
	}
	if err != nil {
		m.logins.forget()
		return err
	}
	return m.logins.check(m.sessions, m.LoginsWait)
}

// WaitForDisconnect opens a session and blocks until it ends, because the postmaster or its own
// backend exits. It always returns an error: the context's, if that ends first.
func (m *Monitor) WaitForDisconnect(ctx context.Context) error {
	c, err := m.sessions.connect(ctx)
	if err != nil {
		return err
	}
	defer discard(c)
	for {
		if _, err := c.WaitForNotification(ctx); err != nil {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			return fmt.Errorf("the held session ended: %w", err)
		}
	}
}

// lowLimit returns the name of a limit that is too low in the running server, or "".
func (m *Monitor) lowLimit(ctx context.Context) string {
	control, _ := m.data.ControlData(ctx) // on error there are no limits to check
	for _, name := range slices.Sorted(maps.Keys(control.limits)) {
		var n int
		if m.sessions.row(ctx, "select current_setting($1)::int", []any{name}, &n) == nil && n < control.limits[name] {
			return name
		}
	}
	return ""
}
