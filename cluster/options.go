package cluster

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Options maps the names of understudy's options to their values, as an operator wrote them. They
// have passed CheckOptions.
type Options map[string]string

// Option describes one of understudy's options.
type Option struct {
	Name    string `json:"name"`
	Default string `json:"default"`
	Unit    string `json:"unit"`
	PerNode bool   `json:"per_node"` // a node may override the cluster's value
	Effect  string `json:"effect"`

	check func(value string) error
}

// KnownOptions returns all valid options, sorted by name.
func KnownOptions() []Option { return slices.Clone(knownOptions) }

var knownOptions = []Option{
	{Name: "allow_unlogged", Default: "false", Unit: "true or false", check: boolean,
		Effect: "raise no alarm for UNLOGGED tables, although every failover empties them; 'cluster start --discard-unlogged' sets it"},
	{Name: "check_fail_fast", Default: "true", Unit: "true or false", PerNode: true, check: boolean,
		Effect: "fail a health check at the first error, instead of when its TTL expires"},
	{Name: "check_ttl_multiplier", Default: "1", Unit: "factor", PerNode: true, check: ttlFactor,
		Effect: "multiplies the TTL of every health check and of the leader lock's session, and most failover timeouts; " +
			"3 suits an unstable network; the drop from the sync set and the failback use the cluster's value, not a node's"},
	{Name: "consul_raft_multiplier", Default: "1", Unit: "factor", PerNode: true, check: raftFactor,
		Effect: "Consul's raft_multiplier: multiplies its Raft timeouts; takes effect when Consul restarts"},
	{Name: "file_rescan_interval", Default: "60s", Unit: "duration", PerNode: true, check: atLeastOneSecond,
		Effect: "how often every synced folder is scanned in full, in addition to the changes that the kernel reports"},
	{Name: "heal", Default: string(HealMostRecent), Unit: "most-recent or majority", check: oneOf(HealMostRecent, HealMajority),
		Effect: "which database is kept after a partition with writes on both sides: " +
			"the one that was written last, or always the majority's; the other side's writes are exported first"},
	{Name: "max_lag_on_failover", Default: "1048576", Unit: "bytes", check: nonNegative,
		Effect: "with sync_mode async: a standby is not promoted if it is further than this behind the position that the active node publishes every 10 s"},
	{Name: "minority_after", Default: "10s", Unit: "duration", PerNode: true, check: atLeastOneSecond,
		Effect: "how long a node must be cut off from the majority before it counts as in the minority"},
	{Name: "minority_mode", Default: string(MinorityActive), Unit: "active, read-only or off", PerNode: true,
		check:  oneOf(MinorityActive, MinorityReadOnly, MinorityOff),
		Effect: "what a node in the minority does: accept writes, which are at risk; serve only reads; or deny clients"},
	{Name: "no_failover", Default: "false", Unit: "true or false", PerNode: true, check: boolean,
		Effect: "never make this node active, either by an election or by set-active"},
	{Name: "ping_targets", Default: "", Unit: "IP addresses, separated by commas", PerNode: true, check: addresses,
		Effect: "hosts to ping instead of the default gateway; a node that reaches none of them is isolated"},
	{Name: "preferred_primary", Default: "", Unit: "node name", check: nameOrNone,
		Effect: "the node that wins a tie in an election, and becomes active again once it has been healthy for a minute"},
	{Name: "priority", Default: "100", Unit: "number", PerNode: true, check: nonNegative,
		Effect: "the node with the higher number wins a tie in an election"},
	{Name: "sync_mode", Default: string(Available), Unit: "strict, available or async", check: oneOf(Strict, Available, Async),
		Effect: "strict: commits wait until the sync set can confirm them, except in a minority (see minority_mode); " +
			"available: the set shrinks to the available standbys; async: commits never wait"},
}

func lookup(name string) (Option, bool) {
	i := slices.IndexFunc(knownOptions, func(o Option) bool { return o.Name == name })
	if i < 0 {
		return Option{}, false
	}
	return knownOptions[i], true
}

// CheckOptions returns an error for the first option that is unknown or has an invalid value. If
// perNode is true, it also rejects options that cannot be set for a single node.
func CheckOptions(o Options, perNode bool) error {
	for _, name := range slices.Sorted(maps.Keys(o)) {
		known, ok := lookup(name)
		switch {
		case !ok:
			return fmt.Errorf("unknown option %q; 'understudy cluster options list' shows all options", name)
		case perNode && !known.PerNode:
			return fmt.Errorf("option %s applies to the whole cluster and cannot be set for one node; use 'understudy cluster options set'", name)
		}
		if err := known.check(o[name]); err != nil {
			return fmt.Errorf("option %s: value %q: %w", name, o[name], err)
		}
	}
	return nil
}

// DeleteInvalid deletes the options whose values CheckOptions would refuse. It keeps unknown ones,
// which a later version may have set.
func (o Options) DeleteInvalid() {
	maps.DeleteFunc(o, func(name, value string) bool {
		known, ok := lookup(name)
		return ok && known.check(value) != nil
	})
}

// With returns a copy of o with overrides applied. An empty value removes the option, so that its
// default applies again.
func (o Options) With(overrides Options) Options {
	out := Options{}
	maps.Copy(out, o)
	for name, value := range overrides {
		if value == "" {
			delete(out, name)
		} else {
			out[name] = value
		}
	}
	return out
}

// Get returns the value of an option, or its default if it is not set. An unknown name gives "", so
// pass a literal: TestOptionsAreReadByTheirNames checks those.
func (o Options) Get(name string) string {
	if v, ok := o[name]; ok {
		return v
	}
	known, _ := lookup(name)
	return known.Default
}

// Bool returns the value of a boolean option. Like Float, Int and Duration, it returns the zero
// value if the option has another type.
func (o Options) Bool(name string) bool { b, _ := strconv.ParseBool(o.Get(name)); return b }

// Float returns the value of an option that is a factor.
func (o Options) Float(name string) float64 { f, _ := strconv.ParseFloat(o.Get(name), 64); return f }

// Int returns the value of an integer option.
func (o Options) Int(name string) int64 { n, _ := strconv.ParseInt(o.Get(name), 10, 64); return n }

// Duration returns the value of a duration option.
func (o Options) Duration(name string) time.Duration {
	d, _ := time.ParseDuration(o.Get(name))
	return d
}

// List returns the items of a comma-separated option.
func (o Options) List(name string) []string {
	return items(o.Get(name))
}

func items(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' })
}

// Stretch multiplies a duration by check_ttl_multiplier.
func (o Options) Stretch(d time.Duration) time.Duration {
	return time.Duration(float64(d) * o.Float("check_ttl_multiplier"))
}

func boolean(s string) error {
	if s != "true" && s != "false" {
		return fmt.Errorf("must be true or false")
	}
	return nil
}

// ttlFactor validates check_ttl_multiplier. The shortest TTL is 5 s, and a Consul agent may wait
// 1 s for a new Raft leader before it accepts a check update. With a factor below 0.3, every Raft
// election would cause a failover.
func ttlFactor(s string) error {
	f, err := strconv.ParseFloat(s, 64)
	if err != nil || !(f >= 0.3 && f <= 100) {
		return fmt.Errorf("must be a number from 0.3 to 100")
	}
	return nil
}

func raftFactor(s string) error {
	n, err := strconv.Atoi(s)
	if err != nil || n < 1 || n > 10 {
		return fmt.Errorf("must be a whole number from 1 to 10")
	}
	return nil
}

func atLeastOneSecond(s string) error {
	d, err := time.ParseDuration(s)
	if err != nil || d < time.Second {
		return fmt.Errorf("must be a duration of at least 1s, such as 90s or 5m")
	}
	return nil
}

func nonNegative(s string) error {
	if n, err := strconv.ParseInt(s, 10, 64); err != nil || n < 0 {
		return fmt.Errorf("must be a whole number, 0 or greater")
	}
	return nil
}

func addresses(s string) error {
	for _, a := range items(s) {
		if err := CheckAddress(a); err != nil {
			return err
		}
	}
	return nil
}

func nameOrNone(s string) error {
	if s == "" {
		return nil
	}
	return CheckName(s)
}

// oneOf returns a validator that accepts only the given values.
func oneOf[S ~string](values ...S) func(string) error {
	return func(s string) error {
		if slices.Contains(values, S(s)) {
			return nil
		}
		var names []string
		for _, v := range values {
			names = append(names, string(v))
		}
		last := len(names) - 1
		return fmt.Errorf("must be %s or %s", strings.Join(names[:last], ", "), names[last])
	}
}
