package jobrunner

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/jobrunner/executor"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Main(m)) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func execute(t *testing.T, db *pgtest.Instance, sql string) {
	conn, err := pgx.Connect(t.Context(), db.DSN())
	must(t, err)
	defer conn.Close(t.Context())
	_, err = conn.Exec(t.Context(), sql)
	must(t, err)
}

// activeNode is the node a with a database and an executor, which outlast its terms.
type activeNode struct {
	*Runner
	db *pgtest.Instance
}

// newActiveNode declares one job, which runs a script.
func newActiveNode(t *testing.T, address, script string, resumable bool) activeNode {
	db := pgtest.New(t, address)
	db.Start(t)
	execute(t, db, fmt.Sprintf("create role %s login; create schema %s authorization %[1]s", pgrepl.JobsRole, pgrepl.JobsSchema))

	me, err := user.Current()
	must(t, err)
	host := &node.Host{Log: slog.New(slog.DiscardHandler)}
	host.Config.Jobs = config.Jobs{{Name: "import", User: me.Username, Command: []string{"/bin/sh", "-c", script},
		Where: jobs.OnActive, Concurrency: 2, Timeout: time.Hour, Resumable: resumable}} // room for an overlap

	r := &Runner{host: host, self: cluster.Node{Name: "a", Kind: cluster.Manager}, journal: func(string, cluster.Epoch, string, any) {},
		local: &executors{host: host, byUser: map[string]executorClient{}}}
	r.view.Store(&cluster.View{Nodes: map[string]cluster.Node{"a": r.self}})
	n, e := activeNode{r, db}, executor.New(host.Config.Jobs.Find, t.TempDir(), "")
	t.Cleanup(e.Close)
	n.useExecutor(t, e)
	return n
}

// useExecutor sends the job's orders to e.
func (n activeNode) useExecutor(t *testing.T, e api.Executor) {
	socket := filepath.Join(pgtest.Dir(t), "executor")
	listener, err := net.Listen("unix", socket)
	must(t, err)
	go http.Serve(listener, api.ExecutorHandler(e))
	t.Cleanup(func() { listener.Close() })
	n.local.byUser[n.host.Config.Jobs[0].User] = executorClient{Client: api.NewExecutorClient(socket)}
}

func (n activeNode) poolConfig(t *testing.T) *pgxpool.Config {
	conf, err := pgxpool.ParseConfig(n.db.DSN() + " user=" + pgrepl.JobsRole + " search_path=" + pgrepl.JobsSchema)
	must(t, err)
	return conf
}

// newTerm opens the queue until ctx ends. River delivers nothing.
func (n activeNode) newTerm(ctx context.Context, t *testing.T) *dispatcher {
	d := &dispatcher{Runner: n.Runner, lease: &lease{}, nodes: &nodes{byName: map[string]*target{}}}
	d.lease.until.Store(new(time.Now().Add(time.Minute)))
	var err error
	d.queue, err = queue.Open(ctx, n.poolConfig(t), n.host.Config.Jobs, nil, n.host.Log)
	must(t, err)
	return d
}

// beginJob starts a job, and waits for its first output. The database has only the line 1000.
func (n activeNode) beginJob(t *testing.T) (id int64) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	q, progress := n.newTerm(ctx, t).queue, jobs.Progress{"line": []byte("1000")}
	id, err := q.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	token, err := q.Begin(ctx, id, "a")
	must(t, err)
	must(t, q.Save(ctx, id, token, jobs.Reply{Progress: progress}))
	until, err := deadman.ToBootTime(time.Now().Add(time.Minute))
	must(t, err)
	order := jobs.Order{Name: "import", Token: token, Until: until, Start: &jobs.Start{ID: id, Number: 1, Progress: progress}, Follow: &jobs.Follow{}}
	for r := (jobs.Reply{}); len(r.Output.Data) == 0; {
		r, err = n.local.Attempt(ctx, order)
		must(t, err)
	}
	return id
}

// continueOn restarts the database on a timeline, as a promotion or a restore would.
func (n activeNode) continueOn(t *testing.T, tl wal.Timeline) {
	n.db.Stop(t)
	postgres, err := command.As(n.db.SystemUser)
	must(t, err)
	_, err = postgres.Run(t.Context(), command.Op{Label: "change the timeline",
		Argv: []string{filepath.Join(pgtest.BinDir, "pg_resetwal"), "-l", fmt.Sprintf("%08X%016X", uint32(tl), 16), n.db.DataDir}})
	must(t, err)
	n.db.Start(t)
}
