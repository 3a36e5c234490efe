package dev

import (
	"cmp"
	"context"
	"encoding/json"
	"net"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
)

// Info describes a dev cluster; dev info --json prints it.
type Info struct {
	Dir   string     `json:"dir"`
	Nodes []NodeInfo `json:"nodes"`
}

// NodeInfo describes one node.
type NodeInfo struct {
	Name      string         `json:"name"`
	Kind      cluster.Kind   `json:"kind"`
	Address   string         `json:"address"`
	State     string         `json:"state"` // a State constant, or the role from /status
	Root      string         `json:"root"`
	StatusURL string         `json:"status_url"`
	APIURL    string         `json:"api_url"`
	ConsulURL string         `json:"consul_url"` // a client certificate of the cluster is needed
	NotesURL  string         `json:"notes_url"`
	Postgres  PostgresInfo   `json:"postgres,omitzero"` // a runner has none
	Folders   []string       `json:"folders"`
	Pids      map[string]int `json:"pids"` // of init and of the components that run
}

// PostgresInfo describes how to reach a node's PostgreSQL.
type PostgresInfo struct {
	DSN     string `json:"dsn"` // as superuser
	Port    int    `json:"port"`
	DataDir string `json:"data_dir"`
}

// The values of NodeInfo.State, other than the roles that /status reports.
const (
	StateDown   = "down"   // no process
	StateFrozen = "frozen" // stopped by Freeze
	StateUp     = "up"     // its init runs, but /status does not answer
	StateActive = "active" // /status answers 200
)

// statusTimeout bounds how long Describe waits for a node's /status.
const statusTimeout = time.Second

// Describe returns the current state of a dev cluster. The error wraps ErrNoCluster if dir has
// none.
func Describe(ctx context.Context, dir string) (Info, error) {
	c, err := Open(dir)
	if err != nil {
		return Info{}, err
	}
	info := Info{Dir: c.Dir, Nodes: make([]NodeInfo, len(c.Nodes))}
	err = c.each(func(n Node) error {
		var err error
		info.Nodes[slices.Index(c.Nodes, n)], err = n.describe(ctx)
		return err
	})
	return info, err
}

func (n Node) describe(ctx context.Context) (NodeInfo, error) {
	conf, err := config.Load(n.Root)
	if err != nil {
		return NodeInfo{}, err
	}
	at := func(scheme string, port int) string {
		return scheme + "://" + net.JoinHostPort(n.Address, strconv.Itoa(port))
	}
	info := NodeInfo{
		Name: n.Name, Kind: cmp.Or(n.Kind, cluster.Manager), Address: n.Address, Root: n.Root, State: StateDown, Pids: make(map[string]int),
		StatusURL: at("http", conf.StatusPort()) + "/status", APIURL: at("https", conf.APIPort()),
		ConsulURL: at("https", PortConsul), NotesURL: at("http", PortNotes),
	}
	if n.Kind == cluster.Witness {
		info.NotesURL = ""
	}
	if n.Kind.HasDatabase() {
		info.Postgres = PostgresInfo{DSN: dsn(n.Address), Port: conf.Postgres.Port, DataDir: conf.Postgres.DataDir}
	}
	for _, f := range conf.Files {
		info.Folders = append(info.Folders, f.Path)
	}
	init, up := n.process()
	if !up {
		return info, nil
	}
	info.Pids["init"] = init.PID
	if init.Frozen() {
		info.State = StateFrozen
		return info, nil
	}
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	states, _ := n.init().States(call) // none if the init does not answer
	for unit, state := range states {
		if state.MainPID != 0 {
			info.Pids[componentOf(unit)] = state.MainPID
		}
	}
	info.State = status(ctx, info.StatusURL)
	return info, nil
}

// status returns a node's state according to its /status endpoint.
func status(ctx context.Context, url string) string {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return StateUp
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return StateUp
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		return StateActive
	}
	var said struct {
		Role string `json:"role"`
	}
	if err := json.NewDecoder(response.Body).Decode(&said); err != nil || said.Role == "" {
		return StateUp
	}
	return said.Role
}
