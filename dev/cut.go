package dev

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/gofrs/flock"
	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
)

// On a loopback interface, the source address does not identify the sender: a client that binds no
// address sends from 127.0.0.1. So each node's processes run in their own control group. The output
// chain marks a packet with the sending socket's node. The input chain drops it if the receiving
// socket belongs to the other node.
//
// Some packets have no socket: the kernel sends resets and TIME_WAIT replies without one, and there
// may be no receiver. These are matched by address, because every server binds its node's address.

// cut is a direction in which no packet gets through.
type cut struct {
	From string `json:"from"`
	To   string `json:"to"`
}

// ErrCannotCut means that this machine or user cannot drop packets between nodes.
var ErrCannotCut = errors.New("packets between nodes cannot be dropped here")

const cutsFile = "cuts.json"

// Cut drops every packet from node a to node b and, unless oneWay is set, from b to a. Earlier cuts
// stay in place. Open connections stall, and neither end is notified. The error wraps ErrCannotCut
// if the user is not root, or if nftables or cgroup v2 is missing.
func Cut(ctx context.Context, dir, a, b string, oneWay bool) error {
	c, err := Open(dir)
	if err != nil {
		return err
	}
	for _, name := range []string{a, b} {
		if _, err := c.node(name); err != nil {
			return fmt.Errorf("cut: %w", err)
		}
	}
	if a == b {
		return fmt.Errorf("cut: %w: a node cannot be cut from itself", ErrUsage)
	}
	if err := c.canCut(); err != nil {
		return fmt.Errorf("cut %s from %s: %w", a, b, err)
	}
	lock := flock.New(c.Dir, flock.SetFlag(os.O_RDONLY)) // each cut replaces all rules
	if _, err := lock.TryLockContext(ctx, pollEvery); err != nil {
		return fmt.Errorf("cut %s from %s: %w", a, b, err)
	}
	defer lock.Close()
	cuts, err := c.cuts()
	if err != nil {
		return err
	}
	wanted := []cut{{a, b}}
	if !oneWay {
		wanted = append(wanted, cut{b, a})
	}
	for _, w := range wanted {
		if !slices.Contains(cuts, w) {
			cuts = append(cuts, w)
		}
	}
	rules, err := c.rules(cuts)
	if err != nil {
		return err
	}
	if err := nft(ctx, rules); err != nil {
		return fmt.Errorf("cut %s from %s: %w", a, b, err)
	}
	return statefile.WriteMode(filepath.Join(c.Dir, cutsFile), cuts, 0o644)
}

// Heal undoes all cuts. Without cuts it does nothing.
func Heal(ctx context.Context, dir string) error {
	c, err := Open(dir)
	if err != nil {
		return err
	}
	return c.dropCuts(ctx)
}

func (c *Cluster) cuts() ([]cut, error) {
	cuts, err := statefile.Read[[]cut](filepath.Join(c.Dir, cutsFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read cuts: %w", err)
	}
	return cuts, nil
}

func (c *Cluster) dropCuts(ctx context.Context) error {
	cuts, err := c.cuts()
	if err != nil || len(cuts) == 0 {
		return err
	}
	if err := c.canCut(); err != nil {
		return fmt.Errorf("heal: %w", err)
	}
	if err := nft(ctx, c.withoutTable()); err != nil {
		return fmt.Errorf("heal: %w", err)
	}
	if err := os.Remove(filepath.Join(c.Dir, cutsFile)); err != nil {
		return fmt.Errorf("heal: %w", err)
	}
	return nil
}

func (c *Cluster) canCut() error {
	if os.Geteuid() != 0 {
		return fmt.Errorf("%w: it needs root; start the cluster and this command with sudo", ErrCannotCut)
	}
	if _, err := exec.LookPath("nft"); err != nil {
		return fmt.Errorf("%w: nft is missing; install the package nftables", ErrCannotCut)
	}
	mount := cgroupMount()
	if mount != cgroupBase && !strings.HasPrefix(mount, cgroupBase+"/") {
		return fmt.Errorf("%w: control groups (version 2) are not mounted below %s", ErrCannotCut, cgroupBase)
	}
	return nil
}

func (c *Cluster) table() string { return "understudy_dev_" + c.hash() }

// withoutTable returns nft commands that delete the table if it exists.
func (c *Cluster) withoutTable() string {
	return fmt.Sprintf("table inet %[1]s\ndelete table inet %[1]s\n", c.table())
}

// markBase is the upper part of our packet marks. It keeps them apart from other programs' marks.
const markBase = 0x5d000000

// rules returns nft commands that atomically replace the table with one for the given cuts.
func (c *Cluster) rules(cuts []cut) (string, error) {
	mount := cgroupMount()
	group := func(name string) (string, Node, error) {
		n, err := c.node(name)
		if err != nil {
			return "", Node{}, err
		}
		dir := c.cgroup(n)
		// The rule needs the control group to exist. A node that is down joins it when it starts.
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return "", Node{}, fmt.Errorf("make control group: %w", err)
		}
		level := strings.Count(strings.TrimPrefix(dir, mount+"/"), "/") + 1
		path := strings.TrimPrefix(dir, cgroupBase+"/")
		return fmt.Sprintf("socket cgroupv2 level %d %q", level, path), n, nil
	}
	var out, in strings.Builder
	marked := make(map[string]bool)
	for _, cut := range cuts {
		fromSocket, from, err := group(cut.From)
		if err != nil {
			return "", err
		}
		toSocket, to, err := group(cut.To)
		if err != nil {
			return "", err
		}
		mark := fmt.Sprintf("0x%x", markBase+1+slices.Index(c.Nodes, from))
		if !marked[cut.From] {
			marked[cut.From] = true
			fmt.Fprintf(&out, "\t\t%s meta mark set %s\n", fromSocket, mark)
		}
		for _, sender := range []string{"meta mark " + mark, "ip saddr " + from.Address} {
			for _, receiver := range []string{toSocket, "ip daddr " + to.Address} {
				fmt.Fprintf(&in, "\t\t%s %s counter drop\n", sender, receiver)
			}
		}
	}
	return fmt.Sprintf(`%stable inet %s {
	chain out {
		type filter hook output priority mangle;
%s	}
	chain in {
		type filter hook input priority filter;
%s	}
}
`, c.withoutTable(), c.table(), out.String(), in.String()), nil
}

func nft(ctx context.Context, rules string) error {
	command := exec.CommandContext(ctx, "nft", "-f", "-")
	command.Stdin = strings.NewReader(rules)
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("set rules with nft: %w: %s", err, bytes.TrimSpace(out))
	}
	return nil
}

// cgroupBase is where nft looks for control groups.
const cgroupBase = "/sys/fs/cgroup"

// cgroupMount returns the mount point of cgroup v2, or "" if it is not mounted.
func cgroupMount() string {
	mounts, _ := procfs.GetMounts()
	for _, m := range mounts {
		if m.FSType == "cgroup2" {
			return m.MountPoint
		}
	}
	return ""
}

// cgroup returns the path of a node's control group, or "" if this user cannot create one. Only
// cuts need it.
func (c *Cluster) cgroup(n Node) string {
	mount := cgroupMount()
	if os.Geteuid() != 0 || mount == "" {
		return ""
	}
	parent := filepath.Join(mount, "understudy-dev-"+c.hash())
	if err := os.MkdirAll(parent, 0o755); err != nil {
		return "" // mounted read-only, as in a container
	}
	return filepath.Join(parent, n.Name)
}

// dropCgroups deletes the nodes' control groups. Success also proves that no process is left.
func (c *Cluster) dropCgroups(ctx context.Context) error {
	parent := ""
	for _, n := range c.Nodes {
		dir := c.cgroup(n)
		if dir == "" {
			return nil
		}
		parent = filepath.Dir(dir)
		if err := removeCgroup(ctx, dir); err != nil {
			return err
		}
	}
	return removeCgroup(ctx, parent)
}

// removeCgroup deletes a control group. It waits for processes that are still exiting.
func removeCgroup(ctx context.Context, dir string) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var err error
	_ = wait.Until(ctx, pollEvery, func() (bool, error) {
		err = os.Remove(dir)
		return !errors.Is(err, syscall.EBUSY), nil
	})
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		left, _ := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
		return fmt.Errorf("delete control group: %w; its processes are %q", err, strings.Fields(string(left)))
	}
	return nil
}
