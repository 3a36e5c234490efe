package helper

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// Client calls the helper. Its methods return the errors of pgrepl.Server, or an error that wraps
// ErrUnreachable. They are safe for concurrent use.
//
// A nil Client is that of a runner: Observe reports a stopped server, and all other methods return
// cluster.ErrNoDatabase.
type Client struct {
	// SystemID is the system identifier that an upstream must have. If empty, it is not checked.
	SystemID string

	socket string
}

// NewClient returns a client of the helper that listens on a Unix socket.
func NewClient(socket string) *Client { return &Client{socket: socket} }

// cancelTimeout is how long a canceled call waits for the helper to confirm that the work has
// stopped. A frozen helper must not block the caller.
const cancelTimeout = 5 * time.Second

// call sends one request and waits for its result.
func call[R any](ctx context.Context, c *Client, verb string, args any, progress func(string)) (result R, err error) {
	if c == nil {
		return result, cluster.ErrNoDatabase
	}
	lost := func(err error) (R, error) {
		if cut := ctx.Err(); cut != nil {
			err = cut
		}
		return result, fmt.Errorf("%s: %w: %w", verb, ErrUnreachable, err)
	}
	text, err := json.Marshal(args)
	if err != nil {
		return result, fmt.Errorf("%s: %w", verb, err)
	}
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "unix", c.socket)
	if err != nil {
		return lost(err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() {
		_ = conn.(*net.UnixConn).CloseWrite()
		_ = conn.SetReadDeadline(time.Now().Add(cancelTimeout))
	})()
	if err := json.NewEncoder(conn).Encode(request{verb, text}); err != nil {
		return lost(err)
	}
	in := json.NewDecoder(bufio.NewReader(conn))
	for {
		var r response
		if err := in.Decode(&r); err != nil {
			return lost(err)
		}
		if !r.Done {
			progress(r.Progress)
			continue
		}
		if len(r.Result) > 0 {
			err = json.Unmarshal(r.Result, &result)
		}
		if r.Error != "" {
			err = &remote{r.Error, r.Kinds}
		}
		return result, err
	}
}

func quiet(string) {}

// run is call for a verb without a result.
func run(ctx context.Context, c *Client, verb string, args any, progress func(string)) error {
	_, err := call[none](ctx, c, verb, args, progress)
	return err
}

// Observe returns the server's state, and an error unless the server is up. If the helper does not
// answer, everything is unknown.
func (c *Client) Observe(ctx context.Context) (cluster.Database, error) {
	if c == nil {
		return cluster.Database{Running: cluster.No, Primary: cluster.No}, nil
	}
	o, err := call[pgrepl.Observation](ctx, c, "observe", none{}, quiet)
	if err != nil {
		o = pgrepl.Observation{Problem: err.Error()}
	}
	if o.State != pgrepl.StateUp {
		return databaseOf(o), fmt.Errorf("PostgreSQL is %s: %s", o.State, o.Problem)
	}
	return databaseOf(o), nil
}

func databaseOf(o pgrepl.Observation) cluster.Database {
	d := cluster.Database{
		Primary: o.Primary, Complete: o.Complete, Position: o.Position, SystemID: o.SystemID, PID: o.PID, Upgraded: o.Upgraded,
		Upstream: o.Upstream, Streaming: o.Streaming(), Receiving: o.Receiving, Ahead: o.Ahead, NoSocket: o.NoSocket,
		Replayed: o.Replayed, IdleAt: o.IdleAt, ReplayBlocked: o.ReplayPaused || o.ReplayConflict, LowLimit: o.LowLimit,
		StartupFiles: o.StartupFiles, NoLogins: o.NoLogins, WALHangs: o.WALHangs,
	}
	switch o.State {
	case pgrepl.StateUp:
		d.Running = cluster.Yes
	case pgrepl.StateStarting:
		d.Starting = true
	case pgrepl.StateDown:
		d.Running = cluster.No
	}
	if o.Quorum != nil {
		d.InEffect = *o.Quorum
	}
	end := o.Position.LSN
	if d.Streaming {
		end = o.UpstreamEnd
	}
	if o.Replayed > 0 && end > o.Replayed {
		d.Lag = int64(end - o.Replayed)
	}
	for _, r := range o.Replicas {
		if r.State == "streaming" {
			d.Standbys = append(d.Standbys, cluster.Downstream{Name: r.Name, Flushed: r.Flushed, Replayed: r.Replayed})
		}
	}
	return d
}

// callUpstream runs a verb whose argument is an upstream.
func (c *Client) callUpstream(ctx context.Context, verb string, up cluster.Upstream, progress func(string)) error {
	if c == nil {
		return cluster.ErrNoDatabase
	}
	return run(ctx, c, verb, pgrepl.Upstream{
		Name: up.Name, Address: up.Address, Port: up.Ports.Postgres,
		FencingToken: up.FencingToken, SystemID: c.SystemID, ElectedAt: up.ElectedAt,
	}, progress)
}

// StopServer stops the postmaster by signal, and kills it after timeout. It returns its PID, or 0.
func (c *Client) StopServer(ctx context.Context, timeout time.Duration) (pid int, err error) {
	return call[int](ctx, c, "stop-server", timeout, quiet)
}

// Promote makes the standby a primary.
func (c *Client) Promote(ctx context.Context) (wal.Position, error) {
	return call[wal.Position](ctx, c, "promote", none{}, quiet)
}

// Checkpoint takes an immediate checkpoint.
func (c *Client) Checkpoint(ctx context.Context) error {
	return run(ctx, c, "checkpoint", none{}, quiet)
}

// SetQuorum sets synchronous_standby_names and waits until the setting is in effect.
func (c *Client) SetQuorum(ctx context.Context, q cluster.Quorum) error {
	return run(ctx, c, "set-quorum", q, quiet)
}

// RefreshRules applies the operator's changes to the authentication rules, or returns their
// problem.
func (c *Client) RefreshRules(ctx context.Context) (cluster.RulesReport, error) {
	return call[cluster.RulesReport](ctx, c, "refresh-rules", nil, quiet)
}

// AllowClients admits clients, or ends their sessions and denies new ones.
func (c *Client) AllowClients(ctx context.Context, open bool) error {
	return run(ctx, c, "allow-clients", open, quiet)
}

// Detach stops receiving WAL and returns the final position.
func (c *Client) Detach(ctx context.Context) (wal.Position, error) {
	return call[wal.Position](ctx, c, "detach", none{}, quiet)
}

// Follow points the server at an upstream.
func (c *Client) Follow(ctx context.Context, up cluster.Upstream) error {
	return c.callUpstream(ctx, "follow", up, quiet)
}

// UnblockReplay ends the client sessions if one blocks replay. With resume it also ends a pause.
func (c *Client) UnblockReplay(ctx context.Context, resume bool) error {
	return run(ctx, c, "unblock-replay", resume, quiet)
}

// EnsureSlots keeps a replication slot for each of the nodes.
func (c *Client) EnsureSlots(ctx context.Context, t cluster.FencingToken, nodes []string) error {
	return run(ctx, c, "slots", slots{t, nodes}, quiet)
}

// PrepareCatchUp writes the segments of skipped timelines, so that this standby can send them.
func (c *Client) PrepareCatchUp(ctx context.Context) error {
	return run(ctx, c, "prepare-catch-up", none{}, quiet)
}

// PreparePromotion creates the slots, sets the quorum and denies clients.
func (c *Client) PreparePromotion(ctx context.Context, t cluster.FencingToken, nodes []string, q cluster.Quorum) error {
	return run(ctx, c, "prepare-promotion", promotion{slots{t, nodes}, q}, quiet)
}

// History returns the ancestors of a timeline.
func (c *Client) History(ctx context.Context, tl wal.Timeline) (wal.History, error) {
	return call[wal.History](ctx, c, "history", tl, quiet)
}

// Complete reports whether the data directory is a whole copy of the database.
func (c *Client) Complete(ctx context.Context) (bool, error) {
	return call[bool](ctx, c, "complete", none{}, quiet)
}

// PrepareStart repairs what would keep a stopped standby from starting, or replaying all its WAL.
func (c *Client) PrepareStart(ctx context.Context) error {
	return run(ctx, c, "prepare-start", none{}, quiet)
}

// Recover runs crash recovery on a stopped server whose WAL ends on its own timeline.
func (c *Client) Recover(ctx context.Context, own wal.Timeline) error {
	return run(ctx, c, "recover", own, quiet)
}

// CheckShared returns an error unless the cluster may share these settings.
func (c *Client) CheckShared(ctx context.Context, settings cluster.PostgresSettings) error {
	return run(ctx, c, "check-shared", settings, quiet)
}

// ApplyShared applies the cluster's settings, and reports what is in effect.
func (c *Client) ApplyShared(ctx context.Context, settings cluster.PostgresSettings) (cluster.SettingsReport, error) {
	return call[cluster.SettingsReport](ctx, c, "apply-shared", settings, quiet)
}

// CheckCompatibility describes the collations that differ, and the extensions that are missing.
func (c *Client) CheckCompatibility(ctx context.Context) (string, error) {
	return call[string](ctx, c, "check-collations", none{}, quiet)
}

// LoginsWait reports whether a login waits for a lock on a catalog.
func (c *Client) LoginsWait(ctx context.Context) (bool, error) {
	return call[bool](ctx, c, "logins-wait", none{}, quiet)
}

// FinalPosition returns the end of WAL of a server that was shut down cleanly.
func (c *Client) FinalPosition(ctx context.Context) (wal.Position, error) {
	data, err := call[pgrepl.ControlData](ctx, c, "control-data", none{}, quiet)
	if err != nil {
		return wal.Position{}, err
	}
	if data.State != "shut down" {
		return wal.Position{}, fmt.Errorf("PostgreSQL was not shut down cleanly: it is %q", data.State)
	}
	return wal.Position{Timeline: data.Timeline, LSN: data.Checkpoint}, nil
}

// Rewind rewinds the data directory so that it can follow an upstream.
func (c *Client) Rewind(ctx context.Context, from cluster.Upstream, progress func(string)) error {
	return c.callUpstream(ctx, "rewind", from, progress)
}

// Clone replaces the data directory by a copy of an upstream's.
func (c *Client) Clone(ctx context.Context, from cluster.Upstream, progress func(string)) error {
	return c.callUpstream(ctx, "clone", from, progress)
}

// LastCommit returns the time of the last change of data after an LSN, and the current time.
func (c *Client) LastCommit(ctx context.Context, after wal.LSN) (election.LastWrite, error) {
	r, err := call[pgrepl.CommitTimes](ctx, c, "last-commit", after, quiet)
	return election.LastWrite{At: r.Last, First: r.First, Before: r.Before, Recycled: r.Recycled, Clock: time.Now()}, err
}

// SkipTimelines makes the next promotion skip n timelines.
func (c *Client) SkipTimelines(ctx context.Context, n int) error {
	return run(ctx, c, "skip-timelines", n, quiet)
}

// KeepChanges makes a primary retain its row changes for an export. Zero starts that, and any
// other LSN releases the changes up to it.
func (c *Client) KeepChanges(ctx context.Context, confirmed wal.LSN) error {
	if confirmed == 0 {
		return run(ctx, c, "keep-divergence", none{}, quiet)
	}
	return run(ctx, c, "advance-divergence", confirmed, quiet)
}

// Export saves what was committed after a fork in this host's folder of exports.
func (c *Client) Export(ctx context.Context, r pgrepl.ExportRequest, progress func(string)) (divergence.Summary, error) {
	return call[divergence.Summary](ctx, c, "export", r, progress)
}

// SetAside records that Export has failed, and why. A clone then keeps the old data directory.
func (c *Client) SetAside(ctx context.Context, r pgrepl.ExportRequest, why error) (divergence.Summary, error) {
	return call[divergence.Summary](ctx, c, "set-aside", aside{r, why.Error()}, quiet)
}

// InstallCertificates gives the server the CAs to trust, and its own certificate and key.
func (c *Client) InstallCertificates(ctx context.Context, cas, pair []byte) error {
	return run(ctx, c, "install-certificates", certificates{cas, pair}, quiet)
}

// DeleteKey deletes the server's key and turns TLS off.
func (c *Client) DeleteKey(ctx context.Context) error {
	return run(ctx, c, "delete-key", none{}, quiet)
}

// AllowManagers lets these managers replicate, and ends the sessions of all others.
func (c *Client) AllowManagers(ctx context.Context, names []string) error {
	return run(ctx, c, "allow-managers", names, quiet)
}

// Reauthenticate ends the connections to and from other members.
func (c *Client) Reauthenticate(ctx context.Context) error {
	return run(ctx, c, "reauthenticate", none{}, quiet)
}

// OpenDrill creates the database objects that a drill writes to.
func (c *Client) OpenDrill(ctx context.Context) error {
	return run(ctx, c, "open-drill", none{}, quiet)
}

// CloseDrill drops what OpenDrill has made.
func (c *Client) CloseDrill(ctx context.Context) error {
	return run(ctx, c, "close-drill", none{}, quiet)
}

// Checksums describes the primary's tables, for a restore drill.
func (c *Client) Checksums(ctx context.Context) ([]backups.Checksums, error) {
	return call[[]backups.Checksums](ctx, c, "checksums", none{}, quiet)
}

// BackupSession opens a stream to pgBackRest. The caller first writes its command as one line.
func (c *Client) BackupSession(ctx context.Context) (io.ReadWriteCloser, error) {
	if c == nil {
		return nil, cluster.ErrNoDatabase
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", c.socket)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	if err := json.NewEncoder(conn).Encode(request{Verb: verbBackupSession}); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

// probeRetry is how long Probe waits between attempts while the helper restarts.
const probeRetry = 100 * time.Millisecond

// Probe writes a block to the data directory's disk and returns the number of free bytes. It blocks
// if the disk hangs. It also blocks while no helper answers, because the state of the disk is then
// unknown.
func (c *Client) Probe(ctx context.Context) (free int64, err error) {
	for {
		free, err = call[int64](ctx, c, "probe", none{}, quiet)
		if !errors.Is(err, ErrUnreachable) || wait.Sleep(ctx, probeRetry) != nil {
			return free, err
		}
	}
}
