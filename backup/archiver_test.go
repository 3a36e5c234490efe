package backup

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// activeNode is the backup-runner of an active node on timeline 2. It runs only what a test calls.
type activeNode struct {
	*archiver
	repo *Repository
	db   *pgtest.Instance
	conn *pgx.Conn
	task task
}

func newActiveNode(t *testing.T, address string, opts ...pgtest.Option) *activeNode {
	t.Helper()
	db := pgtest.New(t, address, opts...)
	for file, text := range map[string]string{
		filepath.Join(db.DataDir, "standby.signal"):               "",
		filepath.Join(db.DataDir, "postgresql.auto.conf"):         "track_commit_timestamp = on\n",
		filepath.Join(filepath.Dir(db.ConfigFile), "pg_hba.conf"): "local all all trust\nhost all all 127.0.0.0/8 trust\n",
	} {
		must(t, os.WriteFile(file, []byte(text), 0o644))
		db.Own(t, file)
	}
	db.Start(t)
	conn, err := pgx.Connect(t.Context(), db.DSN())
	must(t, err)
	t.Cleanup(func() { conn.Close(context.Background()) })
	pg, err := pgrepl.New(pgrepl.Config{BinDir: pgtest.BinDir, DataDir: db.DataDir, ConfigFile: db.ConfigFile, Port: db.Port,
		Address: address, SocketDir: db.SocketDir, SystemUser: db.SystemUser, NodeName: "a"})
	must(t, err)
	t.Cleanup(func() { pg.Close() })

	n := &activeNode{repo: repositoryOf(t, db, pgtest.Dir(t)), db: db, conn: conn}
	n.archiver = &archiver{runner: &runner{host: n.repo.host, self: "a", reg: registrytest.Start(t, address).Client(), pg: pg}}
	n.peers, n.host.Log = api.NewClient(nil), slog.New(slog.DiscardHandler) // no API answers
	n.task = task{progress: func(string) {}, view: cluster.View{Nodes: map[string]cluster.Node{"a": {Name: "a", Kind: cluster.Manager}},
		Leader: cluster.Leader{Node: "a", Epoch: 2, Timeline: 2, Held: true, Ready: true}}}
	n.execute(t, "select pg_promote()")
	n.execute(t, "checkpoint")
	n.execute(t, "create role "+pgrepl.AdminRole+" login superuser")
	n.update(t, func(s *backups.State) { s.Since = time.Now() })
	return n
}

func (n *activeNode) execute(t *testing.T, sql string) {
	t.Helper()
	_, err := n.conn.Exec(t.Context(), sql)
	must(t, err)
}

// update changes the state in Consul, and lets the runner see it.
func (n *activeNode) update(t *testing.T, change func(*backups.State)) {
	t.Helper()
	state, err := n.reg.Backups.Update(t.Context(), change)
	must(t, err)
	n.seen.Store(&sight{time.Now().Add(time.Hour), n.task.view, state}) // no round renews it
}

func (n *activeNode) fillSegment(t *testing.T) {
	t.Helper()
	n.execute(t, "select pg_logical_emit_message(true, 'test', ''); select pg_switch_wal()")
}

// answerWAL reports success for each request of the task WAL, and archives nothing.
func (n *activeNode) answerWAL(ctx context.Context) {
	for wait.Sleep(ctx, 50*time.Millisecond) == nil {
		_, _ = n.reg.Backups.Update(ctx, func(s *backups.State) {
			s.Change(backups.WAL, func(run *backups.Run) { run.Answered = run.Requests })
		})
	}
}

// serveWAL is like answerWAL, but first archives the WAL of the newest base backup.
func (n *activeNode) serveWAL(ctx context.Context) {
	for wait.Sleep(ctx, 50*time.Millisecond) == nil {
		state, err := n.reg.Backups.Get(ctx)
		if asked := state.Runs[backups.WAL]; err == nil && asked.IsRequested() {
			_ = n.repo.archiveNewestBackup(ctx) // backUpDatabase notices what is missing
			_, _ = n.reg.Backups.Update(ctx, func(s *backups.State) {
				s.Change(backups.WAL, func(run *backups.Run) { run.Answered = asked.Requests })
			})
		}
	}
}

// The repository is lost and created again. The archiver finds it before backups are turned on
// anew.
func TestEmptyRepositoryGetsHistory(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.1"), t.Context()
	must(t, n.step(ctx))
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.step(ctx))
	_, _, err := n.repo.Database.Branch(ctx, n.repo.mustList(t).Database, 2)
	must(t, err)

	must(t, os.RemoveAll(n.repo.Database.Path))
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.repo.TurnOn(ctx, n.reg, true))
	must(t, n.step(ctx))
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.step(ctx))
	_, _, err = n.repo.Database.Branch(ctx, n.repo.mustList(t).Database, 2)
	must(t, err)
}

// The runner's last round has read Consul before the archiver moved the end of the archive.
func TestGapIsRecordedOnce(t *testing.T) {
	t.Parallel()
	n, ctx, events := newActiveNode(t, "127.71.4.184"), t.Context(), 0
	n.journal = func(string, cluster.Epoch, string, any) { events++ }
	must(t, n.step(ctx))
	lost := backups.Branch{Timeline: 2}.SegmentAt(n.pg.Monitor.Observe(ctx).Position.LSN, n.size)
	n.fillSegment(t)
	n.fillSegment(t)
	must(t, os.Remove(n.pg.Backups.WALFile(lost.Name())))
	n.update(t, func(*backups.State) {})
	must(t, errors.Join(n.step(ctx), n.step(ctx)))
	if events != 1 {
		t.Errorf("got %d events for one gap", events)
	}
}

// pgBackRest would refuse the first two segments for ever. It would accept the others, and only a
// restore would fail on them.
func TestDamagedSegmentsBecomeAGap(t *testing.T) {
	t.Parallel()
	n, ctx, events := newActiveNode(t, "127.71.4.231"), t.Context(), ""
	n.journal = func(_ string, _ cluster.Epoch, message string, _ any) { events += message }
	must(t, n.step(ctx))
	older := n.pg.Backups.WALFile(backups.Branch{Timeline: 2}.SegmentAt(n.pg.Monitor.Observe(ctx).Position.LSN, n.size).Name())
	n.fillSegment(t)
	recycled, err := os.ReadFile(older)
	must(t, err)
	var damaged []backups.Segment
	for _, damage := range []func(data []byte) []byte{
		func(data []byte) []byte { clear(data[:512]); return data },
		func([]byte) []byte { return nil },
		func(data []byte) []byte { return data[:len(data)/2] },
		func([]byte) []byte { return recycled },
	} {
		s := backups.Branch{Timeline: 2}.SegmentAt(n.pg.Monitor.Observe(ctx).Position.LSN, n.size)
		n.fillSegment(t)
		data, err := os.ReadFile(n.pg.Backups.WALFile(s.Name()))
		must(t, err)
		must(t, os.WriteFile(n.pg.Backups.WALFile(s.Name()), damage(data), 0o600))
		damaged = append(damaged, s)
	}
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.step(ctx))

	archive, err := n.repo.Database.Segments(ctx, n.repo.mustList(t).Database, n.size)
	must(t, err)
	if len(archive) != 2 || archive[0].Name() != filepath.Base(older) || archive[1].Start != damaged[3].End().LSN {
		t.Errorf("the archive has %v, want only the segments around %v", archive, damaged)
	}
	state, err := n.reg.Backups.Get(ctx)
	must(t, err)
	if state.Archive.Gap.IsZero() || !strings.Contains(events, damaged[3].Name()+" is damaged on a") {
		t.Errorf("got the state %+v and the events %q, want a gap and its cause", state.Archive, events)
	}
}

func TestBackupFailsWithoutHistory(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.2")
	go n.answerWAL(t.Context())
	_, err := n.backUpDatabase(t.Context(), n.repo, Contents{}, n.task)
	if !strings.Contains(errorText(err), "history of timeline 2") {
		t.Errorf("no restore can use the backup, and the error is %v", err)
	}
}

// A standby is promoted while the zeros after a switch record are on their way, so its segment ends
// in the pages of a recycled file. The former active node archives its own copy, and dies before it
// tells Consul.
func TestTwoNodesArchiveASwitchedSegment(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.3"), t.Context()
	must(t, n.step(ctx))
	// segment returns the former node's copy of a new segment, and a step of the new active node.
	segment := func(changeAt int) (former string, archive func() error) {
		n.execute(t, "select pg_logical_emit_message(true, 'test', repeat('x', 30000))")
		s := backups.Branch{Timeline: 2}.SegmentAt(n.pg.Monitor.Observe(ctx).Position.LSN, n.size)
		n.fillSegment(t)
		file, former := n.pg.Backups.WALFile(s.Name()), filepath.Join(pgtest.Dir(t), s.Name())
		data, err := os.ReadFile(file)
		must(t, errors.Join(err, os.WriteFile(former, data, 0o644)))
		data[changeAt]++
		must(t, os.WriteFile(file, data, 0o600))
		n.update(t, func(state *backups.State) { state.Archive.End = s.Begin() })
		return former, func() error {
			return n.archive(ctx, 2, backups.Branch{Timeline: 3, History: wal.History{{Timeline: 2, LSN: s.End().LSN}}}, s.End().LSN)
		}
	}
	inTail, inRecord := int(n.size-1), 20000

	former, archive := segment(inTail)
	if err := errors.Join(n.repo.Database.Push(ctx, former), archive()); err != nil {
		t.Errorf("the former node is first: %v", err)
	}
	former, archive = segment(inTail)
	if err := errors.Join(archive(), n.repo.Database.Push(ctx, former)); err != nil {
		t.Errorf("the former node is late: %v", err)
	}
	former, archive = segment(inRecord)
	must(t, n.repo.Database.Push(ctx, former))
	if err := archive(); !strings.Contains(errorText(err), "different checksum") {
		t.Errorf("the records differ: got %v, want a refusal", err)
	}
}

// The repository has moved to another server, and this node still has the former one mounted. So
// the active node archives where this node cannot see it.
func TestBackupFailsWithoutItsWAL(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.147")
	go n.answerWAL(t.Context())
	must(t, n.repo.Database.Push(t.Context(), n.pg.Backups.WALFile("00000002.history")))
	_, err := n.backUpDatabase(t.Context(), n.repo, Contents{}, n.task)
	if !strings.Contains(errorText(err), "lacks its WAL") {
		t.Errorf("no restore can use the backup, and the error is %v", err)
	}
}
