package node

import (
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Fence lists the units that consul-watcher ends when the dead man's switch fires. It is a file
// beside the switch, so that fencing needs neither understudy.yaml nor the membership record.
//
// The file grants nothing: the polkit rule decides which units the daemons may stop.
type Fence struct {
	Manager  string   `json:"manager"`            // services.manager
	Postgres string   `json:"postgres,omitempty"` // empty on a node without a database
	Leader   []string `json:"leader,omitempty"`
}

// SaveFence writes the Fence of this host.
func (h *Host) SaveFence() error {
	f := Fence{Manager: h.Config.Services.Manager}
	if h.Record.Node.Kind.HasDatabase() {
		f.Postgres, f.Leader = h.Config.Postgres.Unit, h.Config.Services.Leader
	}
	return statefile.Write(h.Layout.Fence(), f)
}

// Units returns a new client, as Host.Units does.
func (f Fence) Units(l config.Layout) Units { return newUnits(f.Manager, l) }
