package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/rig"
)

const (
	clients      = 4
	registers    = 3                       // per window
	windowFor    = 10 * time.Second        // short histories per register are quick to check
	opEvery      = 25 * time.Millisecond   // per client
	opTimeout    = 1500 * time.Millisecond // timeout of an operation
	pollInterval = 50 * time.Millisecond   // per node reader
	cancelEvery  = 200 * time.Millisecond  // for the client that cancels
	rowsPerItem  = 3
)

const schema = `create table if not exists chaos_register (key text primary key, value bigint not null);
create table if not exists chaos_item (list text not null, time_window bigint not null, item bigint not null)`

// Statements that write return their timeline.
const (
	onTimeline = `substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8)`
	readSQL    = `select pg_is_in_recovery(), coalesce((select value from chaos_register where key = $1), 0)`
	writeSQL   = `insert into chaos_register values ($1, $2) on conflict (key) do update set value = excluded.value returning ` + onTimeline
	casSQL     = `update chaos_register set value = $2 where key = $1 and value = $3 returning ` + onTimeline
	appendSQL  = `insert into chaos_item select $1, $2, $3 from generate_series(1, $4::int) returning ` + onTimeline
)

// workload is the set of clients. Some follow the node that accepts writes. Each node also has a
// reader, which reads whenever the node does not claim to be a standby.
type workload struct {
	*history
	finder *probe.Finder
	nodes  []endpoint // one per node
	seed   int64

	window atomic.Int64 // selects the registers in use
	last   atomic.Int64 // the greatest value used; every value is written once

	mu   sync.Mutex
	busy map[int64]int // operations in flight, by window
}

// endpoint describes how to reach one node.
type endpoint struct {
	finder *probe.Finder
	status string // URL of /status
}

// newWorkload creates the tables and returns the workload.
func newWorkload(ctx context.Context, h *history, seed int64, cluster *rig.Rig) (*workload, error) {
	targets := cluster.Targets()
	w := &workload{history: h, seed: seed, busy: make(map[int64]int)}
	options := probe.FinderOptions{Targets: targets, Connect: 300 * time.Millisecond, Pause: 20 * time.Millisecond}
	var err error
	if w.finder, err = probe.NewFinder(options); err != nil {
		return nil, err
	}
	for i, t := range targets {
		options.Targets = []probe.Target{t}
		f, err := probe.NewFinder(options)
		if err != nil {
			return nil, err
		}
		w.nodes = append(w.nodes, endpoint{f, cluster.Nodes[i].StatusURL})
	}
	defer w.finder.Wait()
	s, err := w.finder.Find(ctx)
	if err != nil {
		return nil, fmt.Errorf("no node accepts writes: %w", err)
	}
	defer s.End()
	for _, statement := range strings.Split(schema, ";") {
		_, err := s.Do(ctx, func(ctx context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, statement)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("create tables: %w", err)
		}
	}
	return w, nil
}

// run lets all clients work until ctx ends.
func (w *workload) run(ctx context.Context) {
	var all sync.WaitGroup
	for i := range clients {
		all.Go(func() { w.client(ctx, i) })
	}
	for i, n := range w.nodes {
		all.Go(func() { w.nodeReader(ctx, i, n.finder) })
	}
	all.Go(func() { w.cancellingClient(ctx) })
	all.Go(func() {
		for tick := time.NewTicker(windowFor); ; {
			select {
			case <-tick.C:
				w.window.Add(1)
			case <-ctx.Done():
				tick.Stop()
				return
			}
		}
	})
	all.Wait()
	w.finder.Wait()
	for _, n := range w.nodes {
		n.finder.Wait()
	}
}

// enter starts an operation in the current window, and leave ends it.
func (w *workload) enter() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	window := w.window.Load()
	w.busy[window]++
	return window
}

func (w *workload) leave(window int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.busy[window]--; w.busy[window] == 0 {
		delete(w.busy, window)
	}
}

// nextWindow opens a new window, and returns it once all operations in earlier windows have ended.
func (w *workload) nextWindow(ctx context.Context) (int64, error) {
	w.mu.Lock()
	window := w.window.Add(1)
	w.mu.Unlock()
	for {
		left := 0
		w.mu.Lock()
		for at, n := range w.busy {
			if at < window {
				left += n
			}
		}
		w.mu.Unlock()
		if left == 0 {
			return window, nil
		}
		if err := wait.Sleep(ctx, 20*time.Millisecond); err != nil {
			return 0, fmt.Errorf("wait for %d operations to end: %w", left, err)
		}
	}
}

// statusTimeout is how long a node may take to answer /status and then accept a session.
const statusTimeout = 500 * time.Millisecond

// find returns a session for a client. Even-numbered clients use any node that accepts writes.
// Odd-numbered clients use the node whose /status reports active, like a load balancer.
func (w *workload) find(ctx context.Context, number int) (*probe.Session, error) {
	if number%2 == 0 {
		return w.finder.Find(ctx)
	}
	for ; ctx.Err() == nil; _ = wait.Sleep(ctx, pollInterval) {
		for _, n := range w.nodes {
			if s, err := w.route(ctx, n); err == nil {
				return s, nil
			}
		}
	}
	return nil, ctx.Err()
}

func (w *workload) route(ctx context.Context, n endpoint) (*probe.Session, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	if !answersOK(ctx, n.status) {
		return nil, errStandby
	}
	return n.finder.Find(ctx)
}

func answersOK(ctx context.Context, url string) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return false
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	_ = response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// client runs operations on the node that accepts writes. It never retries an operation, and
// abandons a session that has not answered.
func (w *workload) client(ctx context.Context, number int) {
	name := fmt.Sprintf("client%d", number+1)
	random := rand.New(rand.NewPCG(uint64(w.seed), uint64(number)))
	seen := make(map[string]int64)
	tick := time.NewTicker(opEvery)
	defer tick.Stop()
	var s *probe.Session
	defer func() { s.End() }()
	for ctx.Err() == nil {
		if s == nil {
			var err error
			if s, err = w.find(ctx, number); err != nil {
				return
			}
		}
		window := w.enter()
		o := w.draw(random, window, seen)
		o.Client, o.Window = name, window
		answered := w.do(ctx, s, &o)
		w.leave(window)
		if !answered {
			s.End()
			s = nil
		}
		if len(seen) > 4*registers {
			clear(seen)
		}
		if o.Outcome == OK && o.Action == Read {
			seen[o.Key] = o.Value
		}
		if o.acknowledged() && o.Action != Append {
			seen[o.Key] = o.Arg
		}
		select {
		case <-ctx.Done():
		case <-tick.C:
		}
	}
}

// draw chooses the next operation. A compare-and-set expects the value that this client saw last.
func (w *workload) draw(random *rand.Rand, window int64, seen map[string]int64) Op {
	key := fmt.Sprintf("w%d-%d", window, random.IntN(registers))
	switch n := random.IntN(100); {
	case n < 35:
		return Op{Action: Read, Key: key}
	case n < 55:
		return Op{Action: Write, Key: key, Arg: w.last.Add(1)}
	case n < 80 && seen[key] != 0:
		return Op{Action: CAS, Key: key, Arg: w.last.Add(1), Old: seen[key]}
	}
	return Op{Action: Append, Key: fmt.Sprintf("list%d", random.IntN(registers)), Arg: w.last.Add(1)}
}

// errStandby means that a read reached a standby.
var errStandby = errors.New("the node is a standby")

// do runs one operation and records it. It reports whether the session is still usable.
func (w *workload) do(ctx context.Context, s *probe.Session, o *Op) bool {
	try, cancel := context.WithTimeout(context.WithoutCancel(ctx), opTimeout)
	defer cancel()
	o.Node, o.Call = s.Node, w.now()
	how, err := s.Do(try, func(ctx context.Context, conn *pgx.Conn) error {
		switch o.Action {
		case Read:
			var standby bool
			err := conn.QueryRow(ctx, readSQL, o.Key).Scan(&standby, &o.Value)
			if err == nil && standby {
				err = errStandby
			}
			return err
		case Write:
			return conn.QueryRow(ctx, writeSQL, o.Key, o.Arg).Scan(&o.Timeline)
		case CAS:
			err := conn.QueryRow(ctx, casSQL, o.Key, o.Arg, o.Old).Scan(&o.Timeline)
			if errors.Is(err, pgx.ErrNoRows) {
				return nil
			}
			o.Swapped = err == nil
			return err
		}
		return appendItem(ctx, conn, o)
	})
	o.Return, o.Outcome = w.now(), outcome(o.Action, how)
	if o.Outcome != OK {
		o.Timeline, o.Swapped, o.Value = "", false, 0
	}
	if err != nil {
		o.Err = err.Error()
	}
	w.add(*o)
	return err == nil && o.Outcome == OK
}

// appendItem writes the rows of an item with two statements in one transaction.
func appendItem(ctx context.Context, conn *pgx.Conn, o *Op) error {
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, appendSQL, o.Key, o.Window, o.Arg, rowsPerItem-1); err != nil {
			return err
		}
		return tx.QueryRow(ctx, appendSQL, o.Key, o.Window, o.Arg, 1).Scan(&o.Timeline)
	})
}

// appendNext appends a new item. It returns false if that was not acknowledged.
func (w *workload) appendNext(ctx context.Context, client string, s *probe.Session) bool {
	window := w.enter()
	defer w.leave(window)
	return w.do(ctx, s, &Op{Client: client, Window: window, Action: Append, Key: client, Arg: w.last.Add(1)})
}

// localWriter appends items on one node, whenever that node accepts writes.
func (w *workload) localWriter(ctx context.Context, number int) {
	for {
		s, err := w.nodes[number].finder.Find(ctx)
		if err != nil {
			return
		}
		for wait.Sleep(ctx, pollInterval) == nil && w.appendNext(ctx, fmt.Sprint("local", number+1), s) {
		}
		s.End()
	}
}

// cancellingClient cancels its transactions after a few milliseconds. It leaves the registers
// alone: PostgreSQL shows a cancelled commit to other sessions before a standby has it.
func (w *workload) cancellingClient(ctx context.Context) {
	random := rand.New(rand.NewPCG(uint64(w.seed), 2000))
	for {
		s, err := w.finder.Find(ctx)
		if err != nil {
			return
		}
		for ok := true; ok && wait.Sleep(ctx, cancelEvery) == nil; {
			timer := time.AfterFunc(time.Millisecond<<random.IntN(9), s.Cancel)
			ok = w.appendNext(ctx, "canceller", s)
			timer.Stop()
		}
		s.End()
	}
}

// nodeReader reads from one node as long as the node does not claim to be a standby. This detects a
// former active node that still answers.
func (w *workload) nodeReader(ctx context.Context, number int, f *probe.Finder) {
	name := fmt.Sprintf("reader%d", number+1)
	random := rand.New(rand.NewPCG(uint64(w.seed), uint64(1000+number)))
	for ctx.Err() == nil {
		s, err := f.Find(ctx)
		if err != nil {
			return
		}
		for answered := true; answered && ctx.Err() == nil; {
			window := w.enter()
			o := Op{Client: name, Window: window, Action: Read, Key: fmt.Sprintf("w%d-%d", window, random.IntN(registers))}
			answered = w.do(ctx, s, &o)
			w.leave(window)
			_ = wait.Sleep(ctx, pollInterval)
		}
		s.End()
	}
}
