// Package node represents one host: its configuration, its paths, its identity in the cluster, and
// the adapters to the programs that run on it. Every command and daemon opens a Host.
package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/services"
)

// Version is the version of understudy, set at build time.
var Version = "dev"

// Host is the host on which this process runs.
type Host struct {
	Config config.Config
	Layout config.Layout
	Certs  certs.Dir
	Record Record // empty on a host that is not a member
	Log    *slog.Logger

	holder registry.Holder // selects the Consul token
}

// OpenMember reads the configuration and membership record of the host under root, for a daemon.
// It fails on a host that is not a member; see NotMember. The log goes to standard error or
// journald, and to cluster.log.
func OpenMember(root, component string) (*Host, error) {
	h, err := read(root)
	if err != nil {
		return nil, err
	}
	h.Log = Logger(root, component)
	h.holder = registry.Holder(component)
	if h.Record.Node.Name == "" {
		return h, h.NotMember()
	}
	return h, nil
}

// OpenForCommand is OpenMember for a command, and works on any host. It uses the operator's token
// in Consul, and logs only warnings, to standard error.
func OpenForCommand(root string) (*Host, error) {
	h, err := read(root)
	if err != nil {
		return nil, err
	}
	h.Log = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	h.holder = registry.HolderOperator
	return h, nil
}

// UseMonitorToken makes a command use the monitor's rights in Consul instead of the operator's.
func (h *Host) UseMonitorToken() { h.holder = registry.HolderMonitor }

// As returns a copy of h that uses another holder's token in Consul.
func (h *Host) As(holder registry.Holder) *Host {
	other := *h
	other.holder = holder
	return &other
}

func read(root string) (*Host, error) {
	h := &Host{Layout: config.Paths(root)}
	h.Certs = certs.Dir(h.Layout.SSL)
	var err error
	if h.Record, err = LoadRecord(h.Layout.Membership()); err != nil {
		return nil, err
	}
	// A member keeps its version of PostgreSQL, whatever is installed later.
	h.Config, err = config.LoadFor(root, h.Record.Node.PostgresVer)
	if err != nil {
		return nil, err
	}
	// Early in a join, and after a removal, the host may still join as another kind.
	if h.Record.Node.Kind == cluster.Witness && h.Record.HasBegun() && !h.Record.Removed {
		h.Config = h.Config.ForWitness()
	}
	return h, nil
}

// Agent returns the configuration of the local Consul agent.
func (h *Host) Agent() (registry.AgentConfig, error) {
	gossip, err := h.Certs.GossipKey()
	if err != nil {
		return registry.AgentConfig{}, err
	}
	tokens := registry.Secrets{}
	for _, holder := range []registry.Holder{registry.HolderAgent, registry.HolderDNS} {
		if tokens[holder], err = h.Secret(holder); err != nil {
			return registry.AgentConfig{}, err
		}
	}
	n := h.Record.Node
	return registry.AgentConfig{
		Name: n.Name, Address: n.Address, Kind: n.Kind, DataDir: h.Layout.ConsulData(),
		Bootstrap: h.Record.Command == "start" && len(h.Record.Members) == 0, Join: h.Record.Members, GossipKey: gossip, Tokens: tokens,
		CAFile: h.Certs.CAFile(), CertFile: h.Certs.CertFile(), KeyFile: h.Certs.KeyFile(),
		RaftMultiplier: int(h.Record.Options().Int("consul_raft_multiplier")),
	}, nil
}

// Registry connects to the local Consul agent, with the token of this daemon or of the operator.
func (h *Host) Registry() (*registry.Client, error) {
	agent := registry.AgentConfig{Address: h.Record.Node.Address}
	conf, err := h.Certs.ClientTLS(h.Record.Node.Name)
	if err != nil {
		return nil, err
	}
	token, err := h.Secret(h.holder)
	if err != nil {
		return nil, err
	}
	return registry.Open(registry.Config{Address: agent.APIAddress(), TLS: conf, Token: token})
}

// Postgres returns the PostgreSQL server of this host.
func (h *Host) Postgres() (*pgrepl.Server, error) {
	c, n := h.Config.Postgres, h.Record.Node
	return pgrepl.New(pgrepl.Config{
		BinDir: c.BinDir, DataDir: c.DataDir, ConfigFile: c.ConfigFile, Port: c.Port, Address: n.Address,
		SocketDir: h.SocketDir(), SystemUser: c.User, NodeName: n.Name,
		ListenOnAll: h.Config.Address.IsValid(), Parameters: c.Parameters, Logger: h.Log,
		CloneMBPerSecond: c.CloneMBPerSecond,
	})
}

// Helper returns a client of postgres-helper.
func (h *Host) Helper() *helper.Client { return helper.NewClient(h.Layout.Helper()) }

// SocketDir returns the directory of PostgreSQL's socket. A socket's path is limited to 107 bytes.
func (h *Host) SocketDir() string { return filepath.Join(h.Layout.Run, "postgresql") }

// Upstream returns the parameters with which PostgreSQL connects to a member.
func (h *Host) Upstream(n cluster.Upstream) pgrepl.Upstream {
	return pgrepl.Upstream{Name: n.Name, Address: n.Address, Port: n.Ports.Postgres, FencingToken: n.FencingToken, SystemID: h.Record.Info.SystemID}
}

// Units starts, stops and observes the units of the host.
type Units interface {
	Start(ctx context.Context, unit string) error
	Stop(ctx context.Context, unit string) error
	// StartNow and StopNow do not wait for the stop of a unit that is After= this one.
	StartNow(ctx context.Context, unit string) error
	StopNow(ctx context.Context, unit string) error
	TryReload(ctx context.Context, unit string) error
	TryRestart(ctx context.Context, unit string) error
	ResetFailed(ctx context.Context, unit string) error
	Kill(ctx context.Context, unit string, sig syscall.Signal) error
	State(ctx context.Context, unit string) (services.State, error)
	Definition(ctx context.Context, unit string) (services.Definition, error)
	Enable(ctx context.Context, units ...string) error
	Disable(ctx context.Context, units ...string) error
	Reload(ctx context.Context) error
	// OnShutdown calls changed when the host begins to shut down, and delays the shutdown.
	OnShutdown(ctx context.Context, changed func(ctx context.Context, down bool)) error
}

// Units returns a new client of systemd, or of the init of a dev node. It connects at its first use
// and stays connected, so a daemon must keep it.
func (h *Host) Units() Units { return newUnits(h.Config.Services.Manager, h.Layout) }

func newUnits(manager string, l config.Layout) Units {
	if manager == "exec" {
		return services.NewExec(l.InitSocket())
	}
	return services.NewSystemd()
}

// CheckOwnCertificate fails if this host certainly has the certificate of another node.
func (h *Host) CheckOwnCertificate() error {
	has, _ := h.Certs.Info() // the code that needs the certificate reports an error
	if name := h.Record.Node.Name; has.Own.Name != "" && has.Own.Name != name {
		return fmt.Errorf("this host is %s, but has the certificate of %s. Was /etc/understudy copied from there? "+
			"See \"A host has another node's keys\" in docs/guides/troubleshooting.md", name, has.Own.Name)
	}
	return nil
}

// Peers returns a client for the other members' API.
func (h *Host) Peers() (*api.Client, error) {
	conf, err := h.Certs.Clients()
	if err != nil {
		return nil, err
	}
	return api.NewMemberClient(h.Record.Node.Address, conf), nil
}

// JoinClient returns a client for the manager at ip. It verifies the manager only against the CA
// pin of a join token.
func JoinClient(pin, ip string) *api.Client { return api.NewClient(certs.BootstrapTLS(pin, ip)) }

// ClockClient is like JoinClient, but works even if this host's clock is wrong. Use it to read the
// manager's clock.
func ClockClient(pin, ip string) *api.Client { return api.NewClient(certs.ClockTLS(pin, ip)) }

// Verdict returns consul-watcher's last verdict, or an unknown one if that is stale.
func (h *Host) Verdict() cluster.VerdictReport {
	v, err := statefile.Read[cluster.VerdictReport](h.Layout.Verdict())
	if err != nil || time.Since(v.At) > config.StaleAfter {
		return cluster.VerdictReport{}
	}
	return v
}

// Files returns the report of file-sync. If the report is old or its writer has ended, Files
// returns it with an error.
func (h *Host) Files() (cluster.FilesReport, error) {
	f, err := statefile.Read[cluster.FilesReport](h.Layout.Files())
	if err == nil && time.Since(f.At) > config.StaleAfter {
		err = errors.New("file-sync has not reported lately")
	}
	if err == nil && errors.Is(syscall.Kill(f.PID, 0), syscall.ESRCH) {
		err = errors.New("file-sync is not running")
	}
	return f, err
}

// FilesOrEmpty returns the report of file-sync, or an empty one if Files fails.
func (h *Host) FilesOrEmpty() cluster.FilesReport {
	if f, err := h.Files(); err == nil {
		return f
	}
	return cluster.FilesReport{}
}

// Vitals returns the monitor's report on this host, or an empty one if the monitor does not run.
func (h *Host) Vitals() cluster.Vitals {
	v, err := statefile.Read[cluster.Vitals](h.Layout.Vitals())
	if err != nil || time.Since(v.At) > config.StaleAfter || errors.Is(syscall.Kill(v.PID, 0), syscall.ESRCH) {
		return cluster.Vitals{}
	}
	return v
}

// Storage returns check-runner's report on the database's disk, or an empty one if that is missing
// or stale. The age limit grows with check_ttl_multiplier, as h.Record has it. So a daemon must
// call Storage on a Host whose record it keeps up to date.
func (h *Host) Storage() cluster.StorageReport {
	s, err := statefile.Read[cluster.StorageReport](h.Layout.Storage())
	if err != nil || time.Since(s.At) > max(config.StaleAfter, h.Record.Options().Stretch(cluster.CheckStorage.TTL())) {
		return cluster.StorageReport{}
	}
	return s
}

// Services returns check-runner's report on the application. If that is missing or stale, no check
// counts as passed.
func (h *Host) Services() cluster.ServicesReport {
	s, err := statefile.Read[cluster.ServicesReport](h.Layout.Services())
	if err == nil && time.Since(s.At) <= config.StaleAfter {
		return s
	}
	var unknown cluster.ServicesReport
	for _, c := range h.Config.Services.Checks {
		unknown.Checks = append(unknown.Checks, cluster.AppCheck{Name: c.Name, Unit: c.Unit,
			Alarm: c.OnFailure == config.OnFailureAlarm, Status: cluster.AppStarting, Output: "check-runner does not report"})
	}
	return unknown
}

// BasicAuth returns the user:password that /status requires, or "".
func (h *Host) BasicAuth() (string, error) {
	if h.Config.Status.BasicAuthFile == "" {
		return "", nil
	}
	text, err := os.ReadFile(h.Config.Status.BasicAuthFile)
	if err != nil {
		return "", fmt.Errorf("read status.basic_auth_file: %w", err)
	}
	if !strings.Contains(string(text), ":") {
		return "", fmt.Errorf("status.basic_auth_file: write user:password into %s", h.Config.Status.BasicAuthFile)
	}
	return strings.TrimSpace(string(text)), nil
}
