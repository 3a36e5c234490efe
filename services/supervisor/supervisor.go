// Package supervisor is the init of a dev node. It runs the node's units from the same unit files
// as systemd on a host.
//
// Run is the init itself. Guard is the outer process: it starts the init, and kills the rest of the
// node when the init exits.
package supervisor

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/services"
	"github.com/understudy-ha/understudy/services/unitfile"
)

// Options configure Run.
type Options struct {
	Units  string // folder of unit files, and of multi-user.target.wants
	Logs   string // each unit's output goes to UNIT.log here
	Socket string // the socket that services.Exec connects to
	Notify string // folder for the sockets of Type=notify
	Logger *slog.Logger
}

// wants is the folder of links to the units that are started at boot.
const wants = "multi-user.target.wants"

// Supervisor runs the units of one node. Lock order: a service's lock before the Supervisor's.
type Supervisor struct {
	opts      Options
	log       *slog.Logger
	processes *processes
	adopting  sync.Mutex // one unit at a time claims orphans

	farewells sync.Once

	mu         sync.Mutex
	services   map[string]*service
	watchers   map[*watcher]struct{}
	inhibitors map[*inhibitor]struct{}
	closing    bool
}

// Run starts the enabled units and serves the socket. On a shutdown request, or when ctx ends, it
// stops all units and returns. Nothing else in its process may start or wait for processes.
func Run(ctx context.Context, opts Options) error {
	// Become the subreaper, so that no process of a unit escapes.
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become the reaper of orphans: %w", err)
	}
	// Units must start with default signal handling, as under systemd. Children inherit signals that
	// "nohup" or a shell's "&" has set to ignored, but they do not inherit a handler.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT)
	syscall.Umask(0o022)
	for _, dir := range []string{opts.Logs, opts.Notify, filepath.Dir(opts.Socket), filepath.Join(opts.Units, wants)} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return fmt.Errorf("prepare init: %w", err)
		}
	}
	s := &Supervisor{
		opts: opts, log: opts.Logger, processes: newProcesses(),
		services: make(map[string]*service), watchers: make(map[*watcher]struct{}), inhibitors: make(map[*inhibitor]struct{}),
	}
	return s.serve(ctx)
}

// boot starts the enabled units in the order of After=. A failure is logged, and the unit's
// Restart= decides what happens next.
func (s *Supervisor) boot() {
	enabled, err := s.enabled()
	if err != nil {
		s.log.Error("boot", "error", err)
	}
	for _, wave := range waves(s.load(enabled)) {
		s.each(wave, func(svc *service) {
			if err := svc.start(); err != nil {
				s.log.Error("start unit at boot", "unit", svc.name, "error", err)
			}
		})
	}
}

// shutdown notifies the inhibitors and stops all units in reverse order. No unit starts afterwards.
func (s *Supervisor) shutdown() {
	s.farewells.Do(s.notifyInhibitors)
	s.mu.Lock()
	s.closing = true
	all := slices.Collect(maps.Values(s.services))
	s.mu.Unlock()
	var running []string
	for _, svc := range all {
		if svc.busy() {
			running = append(running, svc.name)
		}
	}
	order := waves(s.load(running))
	slices.Reverse(order)
	for _, wave := range order {
		s.each(wave, func(svc *service) {
			if err := svc.stop(); err != nil {
				s.log.Error("stop unit at shutdown", "unit", svc.name, "error", err)
			}
		})
	}
}

// each calls do for several units concurrently, and waits for all.
func (s *Supervisor) each(names []string, do func(*service)) {
	var wg sync.WaitGroup
	for _, name := range names {
		wg.Go(func() { do(s.service(name)) })
	}
	wg.Wait()
}

// service returns the named unit. It does not check that the unit has a file.
func (s *Supervisor) service(name string) *service {
	s.mu.Lock()
	defer s.mu.Unlock()
	svc := s.services[name]
	if svc == nil {
		svc = newService(s, name)
		s.services[name] = svc
	}
	return svc
}

// load reads units. An unreadable unit is treated as having no ordering constraints.
func (s *Supervisor) load(names []string) []unitfile.Unit {
	units := make([]unitfile.Unit, len(names))
	for i, name := range names {
		u, err := unitfile.Load(s.opts.Units, name)
		if err != nil {
			s.log.Warn("read unit", "unit", name, "error", err)
			u = unitfile.Unit{Name: name}
		}
		units[i] = u
	}
	return units
}

// waves groups units by After=. Each wave may start once the previous one runs. Units in a cycle go
// into the last wave.
func waves(units []unitfile.Unit) [][]string {
	left := make(map[string][]string, len(units))
	for _, u := range units {
		left[u.Name] = u.After
	}
	var order [][]string
	for len(left) > 0 {
		var wave []string
		for name, after := range left {
			waits := slices.ContainsFunc(after, func(a string) bool { _, ok := left[a]; return ok && a != name })
			if !waits {
				wave = append(wave, name)
			}
		}
		if len(wave) == 0 {
			for name := range left {
				wave = append(wave, name)
			}
		}
		slices.Sort(wave)
		for _, name := range wave {
			delete(left, name)
		}
		order = append(order, wave)
	}
	return order
}

// files returns the names of all units that have a unit file.
func (s *Supervisor) files() ([]string, error) {
	paths, err := filepath.Glob(filepath.Join(s.opts.Units, "*.service"))
	if err != nil {
		return nil, fmt.Errorf("list units: %w", err)
	}
	for i := range paths {
		paths[i] = filepath.Base(paths[i])
	}
	return paths, nil
}

func (s *Supervisor) enabled() ([]string, error) {
	entries, err := os.ReadDir(filepath.Join(s.opts.Units, wants))
	if err != nil {
		return nil, fmt.Errorf("list enabled units: %w", err)
	}
	var names []string
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), ".service") {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

// Enable makes a unit in the folder units start at boot. It works without a running init. The error
// wraps services.ErrUnknownUnit if the unit has no file.
func Enable(units, name string) error {
	u, err := unitfile.Load(units, name)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("enable %s: %w", name, services.ErrUnknownUnit)
	}
	if err != nil {
		return fmt.Errorf("enable %s: %w", name, err)
	}
	if !slices.Contains(u.WantedBy, "multi-user.target") {
		return fmt.Errorf("enable %s: its [Install] section lacks WantedBy=multi-user.target", name)
	}
	link := filepath.Join(units, wants, name)
	if err := os.MkdirAll(filepath.Dir(link), 0o755); err != nil {
		return fmt.Errorf("enable %s: %w", name, err)
	}
	if err := os.Symlink(filepath.Join("..", name), link); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("enable %s: %w", name, err)
	}
	return nil
}

// Disable undoes Enable.
func Disable(units, name string) error {
	err := os.Remove(filepath.Join(units, wants, name))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("disable %s: %w", name, err)
	}
	return nil
}

// check reads all unit files and returns every error in them.
func (s *Supervisor) check() error {
	names, err := s.files()
	if err != nil {
		return err
	}
	var bad []error
	for _, name := range names {
		if _, err := unitfile.Load(s.opts.Units, name); err != nil {
			bad = append(bad, err)
		}
	}
	return errors.Join(bad...)
}
