// Package haproxy generates an HAProxy configuration that sends clients to the active node.
package haproxy

import (
	"cmp"
	"embed"
	"encoding/base64"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"github.com/understudy-ha/understudy/cluster"
)

// Config holds the inputs of a configuration.
type Config struct {
	Cluster string         // the cluster's ID
	Nodes   []cluster.Node // the managers
	Bind    string         // IP that clients connect to; "*": all
	Ports   []Port         // of the application
	// Postgres and ReadOnly are the ports for the database on the active node and on
	// the standbys; 0: none.
	Postgres, ReadOnly int
	BasicAuth          string // user:password that /status asks for; empty: none
	// CAFile is the path of the cluster's CA on the load balancer. If it is set, health checks use
	// HTTPS and verify the nodes. Otherwise they use plain HTTP.
	CAFile string
	// MajorityOnly excludes nodes that serve a minority partition.
	MajorityOnly bool
	Path         string // /status or an alias, for Plain
}

// Port is a TCP port of the application. Clients connect to Bind, and the nodes listen on Node.
type Port struct{ Bind, Node int }

// ParsePort reads PORT, or BIND:NODE where the two differ.
func ParsePort(s string) (Port, error) {
	bind, node, differ := strings.Cut(s, ":")
	if !differ {
		node = bind
	}
	b, errB := strconv.ParseUint(bind, 10, 16)
	n, errN := strconv.ParseUint(node, 10, 16)
	if errB != nil || errN != nil || b == 0 || n == 0 {
		return Port{}, fmt.Errorf("%q is not a port, or a pair of ports such as 80:8080", s)
	}
	return Port{int(b), int(n)}, nil
}

//go:embed *.cfg
var templateFiles embed.FS

var templates = template.Must(template.New("").Funcs(template.FuncMap{"join": join, "quote": quote}).ParseFS(templateFiles, "*.cfg"))

// Full returns the complete configuration. Its health checks notice a new active node within a
// second.
func (c Config) Full() (string, error) { return c.render("full.cfg") }

// Plain returns a minimal configuration that checks one path at HAProxy's default interval.
func (c Config) Plain() (string, error) { return c.render("plain.cfg") }

func (c Config) render(name string) (string, error) {
	if err := c.check(); err != nil {
		return "", err
	}
	var b strings.Builder
	if err := templates.ExecuteTemplate(&b, name, c); err != nil {
		return "", fmt.Errorf("write configuration: %w", err)
	}
	return b.String(), nil
}

func (c Config) check() error {
	if len(c.Nodes) == 0 {
		return fmt.Errorf("the cluster has no managers")
	}
	// These come from files that every daemon can write, and root installs the result.
	if c.Cluster != cluster.OneLine(c.Cluster) {
		return fmt.Errorf("the cluster's ID %q is invalid", c.Cluster)
	}
	for _, n := range c.Nodes {
		if err := cmp.Or(cluster.CheckName(n.Name), cluster.CheckAddress(n.Address)); err != nil {
			return fmt.Errorf("the record of a manager is invalid: %w", err)
		}
	}
	taken := map[int]bool{}
	for _, l := range slices.Concat(c.Listens(), c.readOnly()) {
		if taken[l.Bind] {
			return fmt.Errorf("port %d of the load balancer is given twice", l.Bind)
		}
		taken[l.Bind] = true
	}
	if len(taken) == 0 {
		return fmt.Errorf("there is no port to balance")
	}
	return nil
}

// Listen is one port of the load balancer.
type Listen struct {
	Name string
	Bind int
	port func(cluster.Node) int
}

// On returns the port on n to which l forwards.
func (l Listen) On(n cluster.Node) int { return l.port(n) }

// Listens returns the ports that forward to the active node.
func (c Config) Listens() (all []Listen) {
	if c.Postgres > 0 {
		all = append(all, Listen{"postgres", c.Postgres, postgres})
	}
	for _, p := range c.Ports {
		all = append(all, Listen{fmt.Sprintf("port_%d", p.Bind), p.Bind, func(cluster.Node) int { return p.Node }})
	}
	return all
}

func (c Config) readOnly() []Listen {
	if c.ReadOnly == 0 {
		return nil
	}
	return []Listen{{"postgres_read_only", c.ReadOnly, postgres}}
}

func postgres(n cluster.Node) int { return n.Ports.Postgres }

// StatusPort returns the port of a node's health check.
func (c Config) StatusPort(n cluster.Node) int {
	if c.CAFile != "" {
		return n.Ports.API
	}
	return n.Ports.Status
}

// VerifyHost makes an HTTPS health check verify the node's name, because HAProxy ignores IP
// addresses in certificates.
func (c Config) VerifyHost(n cluster.Node) string {
	if c.CAFile == "" {
		return ""
	}
	return " verifyhost " + n.Name
}

// Authorization returns the value of that header, or "" if /status needs none.
func (c Config) Authorization() string {
	if c.BasicAuth == "" {
		return ""
	}
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(c.BasicAuth))
}

// quote quotes s as one word of a configuration.
func quote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

func join(address string, port int) string {
	return net.JoinHostPort(address, strconv.Itoa(port))
}
