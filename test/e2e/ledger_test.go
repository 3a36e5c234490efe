package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

// ledger is a client like an application with attachments. It writes a file, waits for a standby,
// and then commits the file's row. It also deletes older entries, first the row and then the file.
// Its journal tells what the state was at any time.
type ledger struct {
	g       *testCluster
	running sync.WaitGroup
	stop    context.CancelFunc

	mu      sync.Mutex
	entries []entry // entry n is at index n
}

// entry holds the times of one row and its file. A time is zero if that never happened.
type entry struct {
	sent, acked           time.Time
	deleteSent, deleteAck time.Time
}

func entryFile(n int) string { return fmt.Sprintf("%03d/entry %d", n/50, n) }

func entryText(n int) string { return strings.Repeat(fmt.Sprintf("secret entry %d\n", n), 1+n%200) }

// start starts or resumes the client.
func (l *ledger) start(t *testing.T) {
	l.pause()
	ctx, cancel := context.WithCancel(context.Background())
	l.stop = cancel
	t.Cleanup(l.pause)
	nodes := slices.Clone(l.g.nodes)
	l.running.Go(func() {
		for i := 0; wait.Sleep(ctx, 50*time.Millisecond) == nil; i++ {
			_ = l.work(ctx, nodes[i%len(nodes)]) // fails on all but the active node
		}
	})
	l.waitForMore(t)
}

func (l *ledger) pause() {
	if l.stop != nil {
		l.stop()
	}
	l.running.Wait()
}

func (l *ledger) work(ctx context.Context, n dev.NodeInfo) error {
	try, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	conn, err := pgx.Connect(try, n.Postgres.DSN+"?sslmode=disable&target_session_attrs=read-write")
	if err != nil {
		return err
	}
	defer conn.Close(context.Background())
	_, err = conn.Exec(ctx, "create table if not exists entries (n int primary key)")
	for err == nil && wait.Sleep(ctx, 30*time.Millisecond) == nil {
		err = l.add(ctx, conn, n)
	}
	return err
}

func (l *ledger) add(ctx context.Context, conn *pgx.Conn, on dev.NodeInfo) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	l.mu.Lock()
	n := len(l.entries)
	l.entries = append(l.entries, entry{sent: time.Now()})
	l.mu.Unlock()
	file := filepath.Join(on.Folders[0], entryFile(n))
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(entryText(n)), 0o644)); err != nil {
		return err
	}
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+on.Address+":8008/files/wait", nil)
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	if answer.Body.Close(); answer.StatusCode != http.StatusOK {
		return errors.New(answer.Status)
	}
	if _, err := conn.Exec(ctx, "insert into entries values ($1)", n); err != nil {
		return err
	}
	l.note(n, func(e *entry) { e.acked = time.Now() })

	// Some files live for less time than lies between two backups. Few, or file-sync would hold them.
	old := n - 15
	if n%20 != 19 {
		return nil
	}
	l.note(old, func(e *entry) { e.deleteSent = time.Now() })
	if _, err := conn.Exec(ctx, "delete from entries where n = $1", old); err != nil {
		return err
	}
	l.note(old, func(e *entry) { e.deleteAck = time.Now() })
	_ = os.Remove(filepath.Join(on.Folders[0], entryFile(old))) // a restore may have removed it
	return nil
}

func (l *ledger) note(n int, change func(*entry)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change(&l.entries[n])
}

func (l *ledger) journal() []entry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.entries)
}

func (l *ledger) waitForMore(t *testing.T) {
	t.Helper()
	from := len(l.journal())
	eventually(t, "entries are acknowledged", func() error {
		if acked := slices.DeleteFunc(l.journal()[from:], func(e entry) bool { return e.acked.IsZero() }); len(acked) < 20 {
			return fmt.Errorf("only %d so far", len(acked))
		}
		return nil
	})
}

// entriesSQL returns the numbers of all rows.
const entriesSQL = "select coalesce(string_agg(n::text, ' '), '') from entries"

// compare returns an error unless the rows and a folder are the state at a time. Every row must
// have its file. A backup that runs at that time may add the files of the next moments, up to
// slack.
func (l *ledger) compare(at time.Time, slack time.Duration, rows, folder string) error {
	has := map[string]bool{}
	for n := range strings.FieldsSeq(rows) {
		has[n] = true
	}
	before := func(t time.Time) bool { return !t.IsZero() && t.Before(at) }
	for n, e := range l.journal() {
		text, err := os.ReadFile(filepath.Join(folder, entryFile(n)))
		problem := ""
		switch hasRow := has[strconv.Itoa(n)]; {
		case !hasRow && before(e.acked) && !before(e.deleteSent):
			problem = "its row is missing"
		case hasRow && (!before(e.sent) || before(e.deleteAck)):
			problem = "its row did not exist then"
		case hasRow && string(text) != entryText(n):
			problem = fmt.Sprintf("its file is missing or wrong (%v)", err)
		case err == nil && e.sent.After(at.Add(slack)):
			problem = "its file did not exist then"
		}
		if problem != "" {
			return fmt.Errorf("at %s, entry %d: %s; it was sent at %s", at.Format(time.StampMilli), n, problem, e.sent.Format(time.StampMilli))
		}
	}
	return nil
}

// checkCluster compares every named node with the journal.
func (l *ledger) checkCluster(t *testing.T, at time.Time, nodes ...string) {
	t.Helper()
	for _, name := range nodes {
		folder := l.g.node(t, name).Folders[0]
		eventually(t, name+" has the restored state", func() error {
			rows, err := l.g.query(t, name, entriesSQL)
			return cmp.Or(err, l.compare(at, 50*time.Millisecond, rows, folder))
		})
	}
}
