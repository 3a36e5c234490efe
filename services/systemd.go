package services

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"

	"github.com/understudy-ha/understudy/cluster"
)

// Systemd is a client of systemd on the system D-Bus. It needs neither sudo nor systemctl: polkit
// rules decide which units this user may start and stop. It connects on first use, and reconnects
// when the connection is lost.
type Systemd struct {
	mu   sync.Mutex
	conn *dbus.Conn

	deadAt sync.Map // by unit: the time.Time at which a query found it dead, if the last one did
}

// NewSystemd returns a client of this host's systemd.
func NewSystemd() *Systemd { return &Systemd{} }

// Close closes the connection.
func (s *Systemd) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conn != nil {
		s.conn.Close()
		s.conn = nil
	}
}

func (s *Systemd) connect() (*dbus.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conn != nil && s.conn.Connected() {
		return s.conn, nil
	}
	if s.conn != nil {
		s.conn.Close()
		s.conn = nil
	}
	// The connection closes when its context ends, so it must not use the context of a call.
	conn, err := dbus.NewConnection(func() (*godbus.Conn, error) { return connectTo(context.Background(), systemdName) })
	if err != nil {
		return nil, fmt.Errorf("connect to systemd: %w: %w", ErrUnreachable, err)
	}
	s.conn = conn
	return conn, nil
}

// Start starts a unit and waits until it runs, as defined by its Type=. It does nothing if the unit
// already runs, and skips the rest of a restart delay. The error wraps ErrUnknownUnit, ErrFailed or
// ErrUnreachable.
func (s *Systemd) Start(ctx context.Context, unit string) error {
	return s.job(ctx, "start", unit, (*dbus.Conn).StartUnitContext)
}

// jobsPoll is how often StartNow asks what its job waits for.
const jobsPoll = 100 * time.Millisecond

// StartNow is like Start, but waits only for the units that this one is After=, such as its mounts.
// Start also waits while a unit stops that is After= this one.
func (s *Systemd) StartNow(ctx context.Context, unit string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- s.Start(ctx, unit) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(jobsPoll):
		}
		if s.isHeldUp(ctx, unit) {
			return s.job(ctx, "start", unit, unordered((*dbus.Conn).StartUnitContext))
		}
	}
}

// isHeldUp is waitsForLaterUnits for the jobs that systemd has now. It is false after an error.
func (s *Systemd) isHeldUp(ctx context.Context, unit string) bool {
	d, err := s.Definition(ctx, unit)
	if err != nil {
		return false
	}
	conn, err := s.connect()
	if err != nil {
		return false
	}
	jobs, err := conn.ListJobsContext(ctx)
	return err == nil && waitsForLaterUnits(d, jobs)
}

// waitsForLaterUnits reports whether a unit's start waits although no unit under its After= has a
// job. None of its requirements has failed then, because that removes the start.
func waitsForLaterUnits(d Definition, jobs []dbus.JobStatus) bool {
	waits := false
	for _, j := range jobs {
		if slices.Contains(d.After, j.Unit) {
			return false
		}
		if j.Unit == d.Name && j.Status == "waiting" && (j.JobType == "start" || j.JobType == "restart") {
			waits = true
		}
	}
	return waits
}

// Stop stops a unit and waits until its main process has exited. It does nothing if the unit does
// not run. The error wraps ErrUnknownUnit, ErrFailed or ErrUnreachable.
//
// Until the unit has stopped, systemd refuses to start it, or a unit that Wants= it. Such a start
// would otherwise cancel the stop, and the caller would kill the unit.
func (s *Systemd) Stop(ctx context.Context, unit string) error {
	return s.stop(ctx, unit, inMode(irreversibly, (*dbus.Conn).StopUnitContext))
}

// StopNow is like Stop, but does not wait until the units that are After= this one have stopped.
func (s *Systemd) StopNow(ctx context.Context, unit string) error {
	return s.stop(ctx, unit, func(c *dbus.Conn, ctx context.Context, name, mode string, done chan<- string) (int, error) {
		if _, err := c.StopUnitContext(ctx, name, irreversibly, nil); err != nil {
			return 0, err
		}
		return unordered((*dbus.Conn).StopUnitContext)(c, ctx, name, mode, done)
	})
}

func (s *Systemd) stop(ctx context.Context, unit string, start startJob) error {
	if err := s.job(ctx, "stop", unit, start); err != nil {
		return err
	}
	// The job also succeeds when systemd gives up on the processes, so check the state.
	state, err := s.State(ctx, unit)
	if err != nil && !errors.Is(err, ErrUnknownUnit) {
		return err
	}
	return stopped(unit, state)
}

// TryRestart restarts a unit if it runs, and waits for that. It fails rather than cancel a stop.
func (s *Systemd) TryRestart(ctx context.Context, unit string) error {
	return s.job(ctx, "restart", unit, unlessBusy((*dbus.Conn).TryRestartUnitContext))
}

// TryReload is like TryRestart, but reloads a unit that can be reloaded.
// It restarts a unit that is still starting: that may have read the old files, and systemd would
// ignore a reload.
func (s *Systemd) TryReload(ctx context.Context, unit string) error {
	if state, _ := s.State(ctx, unit); strings.HasPrefix(state.Sub, "start") {
		return s.TryRestart(ctx, unit)
	}
	return s.job(ctx, "reload", unit, unlessBusy((*dbus.Conn).ReloadOrTryRestartUnitContext))
}

// unlessBusy makes a job fail if it conflicts with one that is queued, instead of replacing that.
func unlessBusy(start startJob) startJob { return inMode("fail", start) }

// irreversibly is the mode of a job that no later job can replace.
const irreversibly = "replace-irreversibly"

// unordered makes a job run at once. systemd merges it into the unit's queued job, which stays
// irreversible if it was. The jobs that the queued one has pulled in stay too.
func unordered(start startJob) startJob { return inMode("ignore-dependencies", start) }

// inMode gives a job another mode than "replace". systemctl(1) lists them under --job-mode.
func inMode(mode string, start startJob) startJob {
	return func(c *dbus.Conn, ctx context.Context, name, _ string, done chan<- string) (int, error) {
		return start(c, ctx, name, mode, done)
	}
}

// stopped returns an error if a unit still runs after its stop job has ended.
func stopped(unit string, state State) error {
	if state.MainPID != 0 || state.Active != cluster.No {
		return fmt.Errorf("stop %s: %w: it is %s, main process %d", unit, ErrFailed, state.Sub, state.MainPID)
	}
	return nil
}

type startJob func(c *dbus.Conn, ctx context.Context, name, mode string, done chan<- string) (int, error)

// job queues a job and waits for its result. Canceling ctx does not cancel the job.
func (s *Systemd) job(ctx context.Context, what, unit string, start startJob) error {
	unit = cluster.UnitName(unit)
	conn, err := s.connect()
	if err != nil {
		return err
	}
	done := make(chan string, 1)
	if _, err := start(conn, ctx, unit, "replace", done); err != nil {
		return callError(what, unit, err)
	}
	select {
	case result := <-done:
		return jobError(what, unit, result)
	case <-ctx.Done():
		return fmt.Errorf("%s %s: %w", what, unit, ctx.Err())
	}
}

// jobError converts the result of a job to an error. org.freedesktop.systemd1(5) lists the results
// under JobRemoved.
func jobError(what, unit, result string) error {
	switch result {
	case "done", "skipped":
		return nil
	case "canceled":
		return fmt.Errorf("%s %s: %w: another job replaced this one", what, unit, ErrFailed)
	case "timeout":
		return fmt.Errorf("%s %s: %w: the job timed out", what, unit, ErrFailed)
	case "dependency":
		return fmt.Errorf("%s %s: %w: a dependency failed", what, unit, ErrFailed)
	case "failed":
		return fmt.Errorf("%s %s: %w; see 'journalctl -u %s'", what, unit, ErrFailed, unit)
	}
	return fmt.Errorf("%s %s: %w: job result %s", what, unit, ErrFailed, result)
}

// callError wraps the error of a D-Bus call in the matching sentinel.
func callError(what, unit string, err error) error {
	var d godbus.Error
	switch {
	case errors.As(err, &d) && (d.Name == "org.freedesktop.systemd1.NoSuchUnit" || d.Name == "org.freedesktop.systemd1.LoadFailed"):
		return fmt.Errorf("%s %s: %w: %w", what, unit, ErrUnknownUnit, d)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("%s %s: %w: %w", what, unit, cluster.ErrUnanswered, err)
	case errors.As(err, &d), errors.Is(err, context.Canceled):
		return fmt.Errorf("%s %s: %w", what, unit, err)
	}
	return fmt.Errorf("%s %s: %w: %w", what, unit, ErrUnreachable, err)
}

// ResetFailed clears a unit's failed state, its count of restarts, and the count of starts that
// StartLimitBurst= limits.
func (s *Systemd) ResetFailed(ctx context.Context, unit string) error {
	unit = cluster.UnitName(unit)
	conn, err := s.connect()
	if err != nil {
		return err
	}
	if err := conn.ResetFailedUnitContext(ctx, unit); err != nil {
		return callError("reset", unit, err)
	}
	return nil
}

// Kill sends a signal to every process of a unit, if it has any, and does not wait. Restart=
// decides what happens next.
func (s *Systemd) Kill(ctx context.Context, unit string, sig syscall.Signal) error {
	unit = cluster.UnitName(unit)
	conn, err := s.connect()
	if err != nil {
		return err
	}
	err = conn.KillUnitWithTarget(ctx, unit, dbus.All, int32(sig))
	var d godbus.Error
	if err == nil || errors.As(err, &d) && d.Name == "org.freedesktop.systemd1.NoSuchProcess" {
		return nil
	}
	return callError("kill", unit, err)
}

// loadEvery is how often State reads the files of a unit that systemd has unloaded.
const loadEvery = 10 * time.Second

// State returns the state of a unit. After an error the state is unknown.
//
// systemd unloads a dead unit that nothing refers to, and each query loads it and its dependencies
// again. A unit that is not loaded cannot run, so State mostly asks only whether it is loaded. It
// may therefore take loadEvery to notice that the unit's file is gone.
func (s *Systemd) State(ctx context.Context, unit string) (State, error) {
	unit = cluster.UnitName(unit)
	conn, err := s.connect()
	if err != nil {
		return State{}, err
	}
	if at, ok := s.deadAt.Load(unit); ok && time.Since(at.(time.Time)) < loadEvery {
		if loaded, err := conn.ListUnitsByPatternsContext(ctx, nil, []string{unit}); err == nil && len(loaded) == 0 {
			return State{Active: cluster.No, Sub: SubDead}, nil
		}
	}
	s.deadAt.Delete(unit)
	properties, err := conn.GetAllPropertiesContext(ctx, unit)
	if err != nil {
		return State{}, callError("observe", unit, err)
	}
	state, err := stateOf(unit, properties)
	if state.Sub == SubDead && properties["Id"] == unit { // systemd lists no aliases
		s.deadAt.Store(unit, time.Now())
	}
	return state, err
}

// notFound is the LoadState of a unit that has no file.
const notFound = "not-found"

// stateOf converts a unit's properties to a State. A missing or mistyped property leaves its field
// at zero, which means unknown. A unit whose file was deleted stays known until it has stopped.
func stateOf(unit string, properties map[string]any) (State, error) {
	active, _ := properties["ActiveState"].(string)
	if properties["LoadState"] == notFound && (active == "inactive" || active == "failed") {
		return State{Active: cluster.No, Sub: notFound}, fmt.Errorf("observe %s: %w", unit, ErrUnknownUnit)
	}
	var s State
	switch active {
	case "active", "reloading", "refreshing":
		s.Active = cluster.Yes
	case "inactive", "failed", "activating", "deactivating", "maintenance":
		s.Active = cluster.No
	}
	s.Sub, _ = properties["SubState"].(string)
	cgroup, _ := properties["ControlGroup"].(string) // systemd removes it once it is empty
	s.Leftovers = s.Dead() && cgroup != ""
	if pid, ok := properties["MainPID"].(uint32); ok {
		s.MainPID = int(pid)
	}
	if restarts, ok := properties["NRestarts"].(uint32); ok {
		s.Restarts = int(restarts)
	}
	if job, _ := properties["Job"].([]any); len(job) > 0 {
		s.Queued = job[0] != uint32(0)
	}
	timestamp := "StateChangeTimestamp"
	// A SysV script's unit stays active when its daemon dies. That must not look like a new start.
	if s.Sub == "exited" && properties["Type"] == "forking" {
		timestamp = "ActiveEnterTimestamp"
	}
	if since, ok := properties[timestamp].(uint64); ok && since > 0 {
		s.Since = time.UnixMicro(int64(since))
	}
	return s, nil
}

// Definition returns the definition of a unit. The error wraps ErrUnknownUnit or ErrUnreachable.
func (s *Systemd) Definition(ctx context.Context, unit string) (Definition, error) {
	unit = cluster.UnitName(unit)
	conn, err := s.connect()
	if err != nil {
		return Definition{}, err
	}
	properties, err := conn.GetAllPropertiesContext(ctx, unit)
	if err != nil {
		return Definition{}, callError("observe", unit, err)
	}
	if properties["LoadState"] == notFound {
		err = fmt.Errorf("observe %s: %w", unit, ErrUnknownUnit)
	}
	return definitionOf(properties), err
}

// Enable makes units start when the host boots. It does not start them now.
func (s *Systemd) Enable(ctx context.Context, units ...string) error {
	conn, err := s.connect()
	if err != nil {
		return err
	}
	names := unitNames(units)
	if _, _, err := conn.EnableUnitFilesContext(ctx, names, false, true); err != nil {
		return callError("enable", strings.Join(names, ", "), err)
	}
	return s.Reload(ctx)
}

// Disable undoes Enable. It does not stop the units.
func (s *Systemd) Disable(ctx context.Context, units ...string) error {
	conn, err := s.connect()
	if err != nil {
		return err
	}
	names := unitNames(units)
	if _, err := conn.DisableUnitFilesContext(ctx, names, false); err != nil {
		return callError("disable", strings.Join(names, ", "), err)
	}
	return s.Reload(ctx)
}

// Reload makes systemd read all unit files again.
func (s *Systemd) Reload(ctx context.Context) error {
	conn, err := s.connect()
	if err != nil {
		return err
	}
	if err := conn.ReloadContext(ctx); err != nil {
		return callError("reload", "unit files", err)
	}
	return nil
}

func unitNames(names []string) []string {
	full := make([]string, len(names))
	for i, name := range names {
		full[i] = cluster.UnitName(name)
	}
	return full
}
