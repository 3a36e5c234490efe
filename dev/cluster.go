// Package dev runs a whole cluster on one machine, with real servers and the real daemons. Each
// node has its own loopback address, its own folder, and a small init in place of systemd.
package dev

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
)

// Cluster describes a dev cluster. It is stored in dev.json in the cluster's folder.
type Cluster struct {
	Dir         string   `json:"dir"`
	Bin         string   `json:"bin"`          // folder of our binaries
	Consul      string   `json:"consul"`       // the consul binary
	PostgresBin string   `json:"postgres_bin"` // folder of PostgreSQL's binaries
	Options     []string `json:"options"`      // --options of cluster start
	Nodes       []Node   `json:"nodes"`
}

// Node is one node of a dev cluster.
type Node struct {
	Name    string       `json:"name"`
	Address string       `json:"address"`
	Kind    cluster.Kind `json:"kind,omitempty"` // empty: a manager
	Root    string       `json:"root"`           // the value for --root of the other commands
	Member  bool         `json:"member"`         // cluster start or join has succeeded
}

// count returns how many nodes are of a kind.
func (c *Cluster) count(kind cluster.Kind) (count int) {
	for _, n := range c.Nodes {
		if n.Kind == kind {
			count++
		}
	}
	return count
}

// managers returns the addresses of the nodes that have a database.
func (c *Cluster) managers() (addresses []string) {
	for _, n := range c.Nodes {
		if n.Kind.HasDatabase() {
			addresses = append(addresses, n.Address)
		}
	}
	return addresses
}

// The ports that every node uses on its own address.
const (
	PortPostgres = 5432
	PortConsul   = 8500
	PortNotes    = 8080
)

const clusterFile = "dev.json"

// ErrNoCluster means that a folder holds no dev cluster.
var ErrNoCluster = errors.New("no dev cluster here; 'understudy dev up' creates one")

// ErrNoNode means that a node or one of its components does not exist.
var ErrNoNode = errors.New("not found in this dev cluster")

// ErrDown means that an operation needs a running node.
var ErrDown = errors.New("the node is down")

// DefaultDir returns the default folder of a dev cluster. Each user has a different one.
func DefaultDir() string {
	parent := "/var/tmp"
	if tmp := os.Getenv("TMPDIR"); tmp != "" {
		parent = tmp
	}
	if uid := os.Geteuid(); uid != 0 {
		return filepath.Join(parent, "understudy-dev-"+strconv.Itoa(uid))
	}
	return filepath.Join(parent, "understudy-dev")
}

// Open reads the cluster of a folder. The error wraps ErrNoCluster when there is
// none.
func Open(dir string) (*Cluster, error) {
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("open dev cluster: %w", err)
	}
	var c Cluster
	if err = CheckOwner(abs); err == nil {
		c, err = statefile.Read[Cluster](filepath.Join(abs, clusterFile))
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("open dev cluster in %s: %w", abs, ErrNoCluster)
	}
	if err != nil {
		return nil, fmt.Errorf("open dev cluster in %s: %w", abs, err)
	}
	return &c, nil
}

// CheckOwner fails unless a folder belongs to root or to the caller, and is not writable by all.
// Anybody can create a name in /var/tmp first, and so choose the programs that we run and the
// folders that we delete.
func CheckOwner(dir string) error {
	trusted := []string{"0", strconv.Itoa(os.Geteuid()), os.Getenv("SUDO_UID")}
	for _, stat := range []func(string) (fs.FileInfo, error){os.Lstat, os.Stat} {
		info, err := stat(dir)
		if err != nil {
			return err
		}
		if uid := info.Sys().(*syscall.Stat_t).Uid; !slices.Contains(trusted, fmt.Sprint(uid)) {
			return fmt.Errorf("%w: %s belongs to another user (%d); act as that user, or use another folder", ErrUsage, dir, uid)
		}
		if info.IsDir() && info.Mode()&0o002 != 0 {
			return fmt.Errorf("%w: every user can write to %s; use another folder", ErrUsage, dir)
		}
	}
	return nil
}

func (c *Cluster) save() error {
	return statefile.WriteMode(filepath.Join(c.Dir, clusterFile), c, 0o644)
}

// node returns a node by name.
func (c *Cluster) node(name string) (Node, error) {
	i := slices.IndexFunc(c.Nodes, func(n Node) bool { return n.Name == name })
	if i < 0 {
		var names []string
		for _, n := range c.Nodes {
			names = append(names, n.Name)
		}
		return Node{}, fmt.Errorf("node %q: %w; its nodes are %s", name, ErrNoNode, strings.Join(names, ", "))
	}
	return c.Nodes[i], nil
}

// openNode opens the cluster in dir and returns one of its nodes.
func openNode(dir, name string) (*Cluster, Node, error) {
	c, err := Open(dir)
	if err != nil {
		return nil, Node{}, err
	}
	n, err := c.node(name)
	return c, n, err
}

// hash returns a short identifier that distinguishes dev clusters on one machine.
func (c *Cluster) hash() string {
	sum := sha256.Sum256([]byte(c.Dir))
	return hex.EncodeToString(sum[:4])
}

func (n Node) layout() config.Layout { return config.Paths(n.Root) }

func (n Node) init() *services.Exec { return services.NewExec(n.layout().InitSocket()) }

// process returns the init of a node, and reports whether the node is up.
func (n Node) process() (procs.Process, bool) {
	p, err := statefile.Read[procs.Process](recordFile(n.layout()))
	return p, err == nil && p.Alive()
}

func recordFile(l config.Layout) string { return filepath.Join(l.Run, "init.json") }

// newNodes returns the managers, the runners and the witness, with consecutive addresses.
func newNodes(dir string, managers, runners int, witness bool, first string) ([]Node, error) {
	address, err := netip.ParseAddr(first)
	if err != nil || !address.Is4() || !address.IsLoopback() {
		return nil, fmt.Errorf("%w: first address %q is not an IPv4 address of 127.0.0.0/8", ErrUsage, first)
	}
	nodes := make([]Node, managers+runners)
	if witness {
		nodes = append(nodes, Node{})
	}
	for i := range nodes {
		if !address.IsLoopback() {
			return nil, fmt.Errorf("%w: %d nodes starting at %s do not fit into 127.0.0.0/8", ErrUsage, len(nodes), first)
		}
		n := Node{Name: "node" + strconv.Itoa(i+1), Kind: cluster.Manager, Address: address.String()}
		if i == managers+runners {
			n.Name, n.Kind = "witness", cluster.Witness
		} else if i >= managers {
			n.Name, n.Kind = "runner"+strconv.Itoa(i-managers+1), cluster.Runner
		}
		n.Root = filepath.Join(dir, n.Name)
		nodes[i] = n
		address = address.Next()
	}
	return nodes, nil
}

// ErrUsage means that the arguments are invalid.
var ErrUsage = errors.New("wrong usage")

// unitOf returns the unit of a component, such as "postgres" or "consul".
func unitOf(component string) string {
	switch ours := "understudy-" + component + ".service"; {
	case component == "postgres":
		return PostgresUnit
	case component == "jobs", slices.Contains(packaging.Daemons(), ours):
		return ours
	}
	return cluster.UnitName(component)
}

// componentOf is the inverse of unitOf.
func componentOf(unit string) string {
	if unit == PostgresUnit {
		return "postgres"
	}
	return strings.TrimPrefix(strings.TrimSuffix(unit, ".service"), "understudy-")
}
