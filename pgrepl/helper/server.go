package helper

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/pgrepl"
)

// Server answers calls.
type Server struct {
	Postgres   *pgrepl.Server
	Divergence string   // folder of the exports
	StartFiles []string // those that the helper reads only when it starts
	Log        *slog.Logger

	// BackupSession runs pgBackRest for a standby, with the command that the standby has sent.
	BackupSession func(ctx context.Context, command string, conn *os.File) error
}

// Serve answers each call in its own goroutine until ctx ends. It then cancels the running calls
// and closes l.
func (s *Server) Serve(ctx context.Context, l net.Listener) error {
	ctx, cancel := context.WithCancel(ctx)
	var calls sync.WaitGroup
	defer calls.Wait()
	defer cancel()
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		conn, err := l.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return fmt.Errorf("accept calls: %w", err)
		}
		calls.Go(func() {
			defer conn.Close()
			s.answer(ctx, conn)
		})
	}
}

// answer serves one connection.
func (s *Server) answer(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	in, out := bufio.NewReader(conn), json.NewEncoder(conn)
	var q request
	if line, err := in.ReadBytes('\n'); err != nil || json.Unmarshal(line, &q) != nil {
		s.Log.Warn("invalid request", "error", err)
		return
	}
	if q.Verb == verbBackupSession {
		if err := s.backupSession(ctx, in, conn.(*net.UnixConn)); err != nil {
			s.Log.Warn("the session for a standby's backup has failed", "error", err)
		}
		return
	}
	go func() { // the caller sends nothing more, so EOF cancels the call
		_, _ = io.Copy(io.Discard, in)
		cancel()
	}()
	var mu sync.Mutex
	send := func(r response) {
		mu.Lock()
		defer mu.Unlock()
		_ = out.Encode(r) // fails only if the caller has gone
	}
	result, err := s.do(ctx, q, func(p string) { send(response{Progress: p}) })
	r := response{Done: true, Result: result}
	if err != nil {
		r.Error, r.Kinds = err.Error(), kindsOf(err)
	}
	send(r)
}

func (s *Server) do(ctx context.Context, q request, progress func(string)) (json.RawMessage, error) {
	verb, known := s.verbs()[q.Verb]
	if !known {
		return nil, errors.New("there is no verb " + q.Verb)
	}
	result, err := verb(ctx, q.Args, progress)
	text, bad := json.Marshal(result)
	return text, errors.Join(err, bad)
}

// backupSession reads one more line, and then gives the connection to pgBackRest, which speaks
// first.
func (s *Server) backupSession(ctx context.Context, in *bufio.Reader, conn *net.UnixConn) error {
	command, err := in.ReadString('\n')
	if err != nil {
		return err
	}
	file, err := conn.File()
	if err != nil {
		return err
	}
	defer file.Close()
	if err := syscall.SetNonblock(int(file.Fd()), false); err != nil {
		return err
	}
	return s.BackupSession(ctx, command, file)
}

// startProblem returns why the helper could not start again, or "". The monitor reports a missing
// file, but reads as another user, and so misses a mode such as 0640.
func (s *Server) startProblem() string {
	for _, file := range s.StartFiles {
		if _, err := os.ReadFile(file); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Sprintf("postgres-helper cannot start again, and this node cannot be active without it: %v; "+
				"give that file the mode 0644, and its folder 0755", err)
		}
	}
	return ""
}

// exportProblem returns why no export can be written, or "". Otherwise that shows only after the
// next failover, when the node cannot rejoin.
func (s *Server) exportProblem() string {
	err := unix.Access(s.Divergence, unix.W_OK|unix.X_OK)
	if errors.Is(err, os.ErrNotExist) && unix.Access(filepath.Dir(s.Divergence), unix.W_OK|unix.X_OK) == nil {
		return "" // the first export creates it
	}
	if err == nil {
		return ""
	}
	return fmt.Sprintf("cannot write exports to %s, so this node cannot rejoin after a failover: %v; "+
		"run 'systemctl restart understudy-postgres-helper' there", s.Divergence, err)
}
