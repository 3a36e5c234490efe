package config

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Services lists the application's units and their checks. Load completes the names of the units,
// and fills in the defaults of the checks.
type Services struct {
	Manager string   `yaml:"manager"` // systemd, or exec in dev mode
	Always  []string `yaml:"always"`  // run on every member
	Leader  []string `yaml:"leader"`  // run on the active node only
	Checks  []Check  `yaml:"checks,omitempty"`
}

// IsDevMode reports whether the init of a dev node runs the units, instead of systemd.
func (s Services) IsDevMode() bool { return s.Manager == "exec" }

// Units returns all units of the application.
func (s Services) Units() []string { return slices.Concat(s.Always, s.Leader) }

// Check is an application check. It has either a URL or a Command.
type Check struct {
	Unit string `yaml:"unit"`
	Name string `yaml:"name"`

	URL    string `yaml:"url"`    // no host: the node's address
	Host   string `yaml:"host"`   // for the Host header and TLS, if it is not the URL's
	Status int    `yaml:"status"` // of a good response
	Text   string `yaml:"text"`   // must be in the response or in the command's output

	Command []string `yaml:"command"`
	User    string   `yaml:"user"` // runs the command

	Interval    time.Duration `yaml:"interval"`
	Timeout     time.Duration `yaml:"timeout"`
	Failures    int           `yaml:"failures"`     // in a row, until the check fails
	StartPeriod time.Duration `yaml:"start_period"` // how long the unit may take to pass first
	Roles       string        `yaml:"roles"`
	OnFailure   string        `yaml:"on_failure"`
}

// The values of Check.Roles.
const (
	RolesActive  = "active"
	RolesStandby = "standby" // includes runners
	RolesBoth    = "both"
)

// The values of Check.OnFailure.
const (
	OnFailureFailover = "failover"
	OnFailureAlarm    = "alarm"
)

// minCheckTime is the lowest value for the durations of a check.
const minCheckTime = 100 * time.Millisecond

var (
	checkName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.@:-]{0,63}$`)
	userName  = regexp.MustCompile(`^[a-z_][a-z0-9_-]{0,31}$`)
)

// complete fills in what the file may leave out, and then validates the checks.
func (s *Services) complete() error {
	completeUnitNames(s.Always, s.Leader)
	for i := range s.Checks {
		c := &s.Checks[i]
		if c.Unit = cluster.UnitName(c.Unit); !slices.Contains(s.Units(), c.Unit) {
			return fmt.Errorf("services.checks[%d]: unit must name a unit under always or leader", i)
		}
		leader := slices.Contains(s.Leader, c.Unit)
		c.setDefaults(leader)
		if err := cmp.Or(c.validateProbe(), c.validateRules(leader)); err != nil {
			return fmt.Errorf("services.checks[%d]: %w", i, err)
		}
		if slices.ContainsFunc(s.Checks[:i], func(other Check) bool { return other.Name == c.Name }) {
			return fmt.Errorf("services.checks[%d]: another check has the name %s; give each check its own name", i, c.Name)
		}
	}
	return nil
}

func completeUnitNames(lists ...[]string) {
	for _, units := range lists {
		for i, unit := range units {
			units[i] = cluster.UnitName(unit)
		}
	}
}

func (c *Check) setDefaults(leader bool) {
	c.Name = cmp.Or(c.Name, strings.TrimSuffix(c.Unit, ".service"))
	c.Interval = cmp.Or(c.Interval, 2*time.Second)
	c.Timeout = cmp.Or(c.Timeout, 5*time.Second)
	c.Failures = cmp.Or(c.Failures, 3)
	c.StartPeriod = cmp.Or(c.StartPeriod, time.Minute)
	c.OnFailure = cmp.Or(c.OnFailure, OnFailureFailover)
	if leader {
		c.Roles = cmp.Or(c.Roles, RolesActive)
	}
	c.Roles = cmp.Or(c.Roles, RolesBoth)
	if c.URL != "" {
		c.Status = cmp.Or(c.Status, http.StatusOK)
	} else {
		c.User = cmp.Or(c.User, "nobody")
	}
}

func (c *Check) validateProbe() error {
	if (c.URL == "") == (len(c.Command) == 0) {
		return errors.New("give either url or command")
	}
	if c.URL != "" {
		switch u, err := url.Parse(c.URL); {
		case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "":
			return errors.New("url must look like http://localhost:3000/login, or http://:3000/login for the node's address")
		case c.Status < 200 || c.Status > 599:
			return fmt.Errorf("status: %d is not the status of an HTTP response", c.Status)
		case c.User != "":
			return errors.New("user applies only to a command")
		}
		return nil
	}
	switch {
	case !filepath.IsAbs(c.Command[0]):
		return errors.New("command must begin with an absolute path; for a shell, write [/bin/sh, -c, SCRIPT]")
	case c.Status != 0 || c.Host != "":
		return errors.New("status and host apply only to a url")
	case !userName.MatchString(c.User):
		return fmt.Errorf("user: %q is not the name of a user", c.User)
	case c.User == "root" || c.User == "understudy" || c.User == "understudy-consul":
		return fmt.Errorf("user: %s can read the cluster's keys; choose the application's user", c.User)
	}
	return nil
}

func (c *Check) validateRules(leader bool) error {
	switch {
	case !checkName.MatchString(c.Name):
		return fmt.Errorf("name: %q must have 1 to 64 letters, digits and hyphens", c.Name)
	case min(c.Interval, c.Timeout, c.StartPeriod) < minCheckTime:
		return fmt.Errorf("interval, timeout and start_period must be at least %s", minCheckTime)
	case c.Failures < 1:
		return errors.New("failures must be at least 1")
	case c.Roles != RolesActive && c.Roles != RolesStandby && c.Roles != RolesBoth:
		return fmt.Errorf("roles: %q is not active, standby or both", c.Roles)
	case leader && c.Roles != RolesActive:
		return fmt.Errorf("roles: %s runs on the active node only; leave roles out", c.Unit)
	case c.OnFailure != OnFailureFailover && c.OnFailure != OnFailureAlarm:
		return fmt.Errorf("on_failure: %q is neither failover nor alarm", c.OnFailure)
	}
	return nil
}
