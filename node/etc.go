package node

import (
	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/node/config"
)

// EtcPaths returns the paths under config:. A witness has none, whatever understudy.yaml says.
func (h *Host) EtcPaths() []config.EtcPath {
	if !h.Record.Node.Kind.RunsApplication() {
		return nil
	}
	return h.Config.Etc
}

// ConfigHelper returns a client of config-helper.
func (h *Host) ConfigHelper() configsync.Client { return configsync.Client(h.Layout.ConfigHelper()) }

// ConfigSyncer returns the Syncer of the paths under config:. The caller sets its Role and Event.
// It fetches only from nodes with a manager's certificate, whatever Consul says about them.
func (h *Host) ConfigSyncer(store configsync.Stepper) (*configsync.Syncer, error) {
	conf, err := h.Certs.ManagerClients()
	if err != nil {
		return nil, err
	}
	return &configsync.Syncer{
		Node: h.Record.Node.Name, Paths: h.EtcPaths(), Store: store, Units: h.Units(),
		Fetch: api.NewMemberClient(h.Record.Node.Address, conf).NewerConfig,
	}, nil
}
