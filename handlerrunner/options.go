package handlerrunner

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Options are the settings and adapters of a Handler.
type Options struct {
	Node    string // this node's name
	Kind    cluster.Kind
	Version string

	StateFile string // the node's state, promise and timelines
	ViewFile  string // the last view of the cluster

	Store         Store
	Locks         Locks
	Units         Units
	Peers         Peers
	MinorityPeers MinorityPeers
	Journal       Journal
	Verdict       func() cluster.VerdictReport  // from consul-watcher; unknown when it is old
	Files         func() cluster.FilesReport    // from file-sync; empty when it is old
	Storage       func() cluster.StorageReport  // from check-runner; empty when it is old
	Services      func() cluster.ServicesReport // from check-runner; nothing passes when it is old
	Config        func() []cluster.ConfigStatus // of the paths under config:; may be nil
	Rules         func() cluster.RulesReport    // of pg_hba.conf and pg_ident.conf; may be nil
	Leave         func(context.Context) error   // leaves Consul for good; may be repeated
	// HasFolders says that understudy.yaml lists folders under files:.
	HasFolders bool
	// WaitFiles waits until other nodes have the files of this one.
	WaitFiles func(context.Context, cluster.FilesWait) error
	// Failing returns the failing health checks of a node, with their output.
	Failing func(ctx context.Context, node string) (map[string]string, error)
	// SetDeadman arms the dead man's switch, which kills PostgreSQL at that time if this process
	// has frozen or died. The zero time disarms it.
	SetDeadman func(until time.Time)
	// Address returns the report of address-keeper. It may be nil.
	Address func() cluster.AddressReport

	Postgres     Postgres
	PostgresUnit string // ignored on a node without a database

	AlwaysUnits []string
	LeaderUnits []string
	Log         *slog.Logger
}

func (o *Options) configStatus() []cluster.ConfigStatus {
	if o.Config == nil {
		return nil
	}
	return o.Config()
}

func (o *Options) addressReport() cluster.AddressReport {
	if o.Address == nil {
		return cluster.AddressReport{}
	}
	return o.Address()
}

// otherManagers returns the nodes that may become standbys of this one.
func (o *Options) otherManagers(view cluster.View) []string {
	return without(view.Managers(), o.Node)
}

func without[T comparable](all []T, drop ...T) []T {
	return slices.DeleteFunc(slices.Clone(all), func(n T) bool { return slices.Contains(drop, n) })
}
