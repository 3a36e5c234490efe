package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

// baselineSpec configures newBaseline.
type baselineSpec struct {
	Dir       string
	Bin       string   // folder of PostgreSQL's binaries
	Settings  []string // lines of postgresql.conf
	Addresses []string // the primary's first, then the standbys'
}

// baseline is a primary with standbys, set up with initdb and pg_basebackup instead of understudy.
// Any one standby confirms a commit.
type baseline struct {
	baselineSpec
	primary instance
	as      *syscall.Credential
	servers []*server
}

// newBaseline creates and starts the servers. They run until remove is called or this process
// exits.
func newBaseline(ctx context.Context, spec baselineSpec) (h *baseline, err error) {
	h = &baseline{baselineSpec: spec}
	if h.as, err = dev.PostgresCredential(); err != nil {
		return nil, fmt.Errorf("configure PostgreSQL by hand: %w", err)
	}
	if err := h.make(ctx); err != nil {
		h.remove()
		return nil, fmt.Errorf("configure PostgreSQL by hand: %w", err)
	}
	return h, nil
}

func (h *baseline) make(ctx context.Context) error {
	if err := os.MkdirAll(h.Dir, 0o755); err != nil {
		return err
	}
	if h.as != nil {
		if err := os.Chown(h.Dir, int(h.as.Uid), int(h.as.Gid)); err != nil {
			return err
		}
	}
	for i, address := range h.Addresses {
		port, err := freePort(address)
		if err != nil {
			return err
		}
		at, data := instance{address, port}, filepath.Join(h.Dir, strconv.Itoa(i))
		if i == 0 {
			h.primary = at
			err = h.run(ctx, "initdb", "-D", data, "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C.UTF-8", "--no-sync")
		} else {
			err = h.run(ctx, "pg_basebackup", "-D", data, "-h", h.primary.address, "-p", strconv.Itoa(h.primary.port), "-U", "postgres",
				"-R", "-C", "-S", standbyName(i), "-c", "fast", "-X", "stream", "--no-sync")
		}
		if err != nil {
			return err
		}
		if err := h.configure(data, at, i); err != nil {
			return err
		}
		if err := h.start(ctx, data, at); err != nil {
			return err
		}
	}
	return h.waitForQuorum(ctx)
}

func standbyName(i int) string { return "hand" + strconv.Itoa(i) }

// configure writes a file that overrides postgresql.conf.
func (h *baseline) configure(data string, at instance, i int) error {
	var standbys []string
	for s := 1; s < len(h.Addresses); s++ {
		standbys = append(standbys, standbyName(s))
	}
	lines := append(slices.Clone(h.Settings),
		fmt.Sprintf("listen_addresses = '%s'", at.address), fmt.Sprintf("port = %d", at.port), "unix_socket_directories = ''",
		fmt.Sprintf("cluster_name = '%s'", standbyName(i)),
		fmt.Sprintf("synchronous_standby_names = 'ANY 1 (%s)'", strings.Join(standbys, ", ")))
	if err := os.WriteFile(filepath.Join(data, "by-hand.conf"), []byte(strings.Join(lines, "\n")+"\n"), 0o644); err != nil {
		return err
	}
	if i > 0 {
		return nil // the base backup has the rest
	}
	conf, err := os.OpenFile(filepath.Join(data, "postgresql.conf"), os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = conf.WriteString("\ninclude 'by-hand.conf'\n")
	return errors.Join(err, conf.Close())
}

// run runs one of PostgreSQL's programs.
func (h *baseline) run(ctx context.Context, program string, args ...string) error {
	command := exec.CommandContext(ctx, filepath.Join(h.Bin, program), args...)
	command.Dir, command.SysProcAttr = h.Dir, &syscall.SysProcAttr{Credential: h.as}
	command.Env = append(os.Environ(), "LC_ALL=C", "HOME="+h.Dir)
	if slices.Contains(h.Settings, "ssl = 'on'") {
		command.Env = append(command.Env, "PGSSLMODE=require") // pg_basebackup -R passes it on
	}
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", program, err, strings.TrimSpace(string(out)))
	}
	return nil
}

// server is a postmaster that runs as a child of this process.
type server struct {
	process *os.Process
	done    chan struct{}
}

const (
	startTimeout = 30 * time.Second
	stopTimeout  = 10 * time.Second
)

// start starts a server and waits until it answers.
func (h *baseline) start(ctx context.Context, data string, at instance) error {
	log, err := os.OpenFile(data+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	command := exec.Command(filepath.Join(h.Bin, "postgres"), "-D", data)
	command.Dir, command.Stdout, command.Stderr = h.Dir, log, log
	// A WAL receiver looks for certificates in HOME, and falls back to plain text if it cannot.
	command.Env = append(os.Environ(), "LC_ALL=C", "HOME="+h.Dir)
	// The server dies with this process. Its own process group keeps Ctrl-C away from it.
	command.SysProcAttr = &syscall.SysProcAttr{Credential: h.as, Setpgid: true, Pdeathsig: syscall.SIGQUIT}
	s, started := &server{done: make(chan struct{})}, make(chan error, 1)
	go func() {
		// Pdeathsig fires when the thread that started the child exits.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		defer close(s.done)
		defer log.Close()
		err := command.Start()
		started <- err
		if err == nil {
			_ = command.Wait()
		}
	}()
	if err := <-started; err != nil {
		return err
	}
	s.process = command.Process
	h.servers = append(h.servers, s)
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	var last error
	err = wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		select {
		case <-s.done:
			text, _ := os.ReadFile(data + ".log")
			return false, fmt.Errorf("it has exited: %s", strings.TrimSpace(string(text)))
		default:
		}
		last = withConn(ctx, at, func(c *pgx.Conn) error { return c.Ping(ctx) })
		return last == nil, nil
	})
	if err != nil {
		return fmt.Errorf("start the server in %s: %w", data, errors.Join(err, last))
	}
	return nil
}

// waitForQuorum waits until every standby is in the synchronous quorum.
func (h *baseline) waitForQuorum(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	return withConn(ctx, h.primary, func(c *pgx.Conn) error {
		for {
			var n int
			if err := c.QueryRow(ctx, `select count(*) from pg_stat_replication where sync_state = 'quorum'`).Scan(&n); err != nil {
				return fmt.Errorf("wait for the standbys: %w", err)
			}
			if n == len(h.Addresses)-1 {
				return nil
			}
			if err := wait.Sleep(ctx, 20*time.Millisecond); err != nil {
				return fmt.Errorf("wait for the standbys: only %d are in the quorum: %w", n, err)
			}
		}
	})
}

// remove stops the servers, the primary last, and deletes them.
func (h *baseline) remove() {
	for _, s := range slices.Backward(h.servers) {
		_ = s.process.Signal(syscall.SIGINT)
		select {
		case <-s.done:
			continue
		case <-time.After(stopTimeout):
		}
		_ = s.process.Signal(syscall.SIGQUIT)
		<-s.done
	}
	_ = os.RemoveAll(h.Dir)
}

func freePort(address string) (int, error) {
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	if err != nil {
		return 0, fmt.Errorf("find a port: %w", err)
	}
	defer l.Close()
	return l.Addr().(*net.TCPAddr).Port, nil
}
