package config

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
)

// Job declares a command that the cluster may run.
type Job struct {
	Name       string               `yaml:"name"`
	Command    []string             `yaml:"command"`
	User       string               `yaml:"user"`
	Directory  string               `yaml:"directory"` // the working directory
	Parameters map[string]Parameter `yaml:"parameters"`

	Where       jobs.Where    `yaml:"where"`
	Concurrency int           `yaml:"concurrency"` // in the whole cluster
	Timeout     time.Duration `yaml:"timeout"`     // of one attempt
	Retries     int           `yaml:"retries"`
	RetryDelay  time.Duration `yaml:"retry_delay"`
	Resumable   bool          `yaml:"resumable"`

	Schedule string `yaml:"schedule"`
	TimeZone string `yaml:"time_zone"`
	Missed   string `yaml:"missed"` // run or skip

	SQLRoles  []string `yaml:"sql_roles"`  // may enqueue it by SQL
	TokenFile string   `yaml:"token_file"` // holds the token for enqueuing it by HTTP
}

// Parameter declares a value that the caller may choose.
type Parameter struct {
	Pattern string  `yaml:"pattern"` // must match the whole value
	Default *string `yaml:"default"` // nil: the caller must give a value
}

// Jobs are the declared jobs.
type Jobs []Job

const (
	// plainValue is neither an option nor a path, and means nothing to a shell.
	plainValue = `[A-Za-z0-9_][A-Za-z0-9_.@:-]*`
	maxValue   = 8 << 10
)

var (
	jobName       = regexp.MustCompile(`^[a-z0-9]+([_-][a-z0-9]+)*$`)
	parameterName = regexp.MustCompile(`^[a-z][a-z0-9_]{0,31}$`)
)

// Find returns the job with a name.
func (all Jobs) Find(name string) (Job, error) {
	if i := slices.IndexFunc(all, func(j Job) bool { return j.Name == name }); i >= 0 {
		return all[i], nil
	}
	return Job{}, fmt.Errorf("understudy.yaml declares no job %q; after you add one, restart understudy-job-runner", name)
}

// Users returns the users of the jobs, each once.
func (all Jobs) Users() (users []string) {
	for _, j := range all {
		users = append(users, j.User)
	}
	slices.Sort(users)
	return slices.Compact(users)
}

// JobsChecksum identifies the declarations, for comparing nodes. It is empty without jobs.
func (c Config) JobsChecksum() string {
	if len(c.Jobs) == 0 {
		return ""
	}
	text, _ := json.Marshal([]any{c.JobsDatabase, c.Jobs}) // cannot fail for these types
	return fmt.Sprintf("%.6x", sha256.Sum256(text))
}

func (all Jobs) complete() error {
	for i := range all {
		j := &all[i]
		j.User, j.Directory, j.Where = cmp.Or(j.User, "nobody"), cmp.Or(j.Directory, "/"), cmp.Or(j.Where, jobs.OnActive)
		j.Concurrency, j.Timeout, j.RetryDelay = cmp.Or(j.Concurrency, 1), cmp.Or(j.Timeout, time.Hour), cmp.Or(j.RetryDelay, 10*time.Second)
		if err := cmp.Or(j.checkCommand(), j.checkSchedule()); err != nil {
			return fmt.Errorf("jobs[%d]: %w", i, err)
		}
		if _, err := all[:i].Find(j.Name); err == nil {
			return fmt.Errorf("jobs[%d]: another job has the name %s", i, j.Name)
		}
	}
	return nil
}

func (j Job) checkCommand() error {
	switch {
	case !jobName.MatchString(j.Name) || len(j.Name) > 64:
		return fmt.Errorf("name: %q must have 1 to 64 lower-case letters, digits, and single hyphens or underscores", j.Name)
	case len(j.Command) == 0 || !filepath.IsAbs(j.Command[0]):
		return errors.New("command must begin with an absolute path; for a shell, write [/bin/sh, -c, SCRIPT]")
	case !filepath.IsAbs(j.Directory) || j.TokenFile != "" && !filepath.IsAbs(j.TokenFile):
		return errors.New("directory and token_file must be absolute paths")
	case !userName.MatchString(j.User):
		return fmt.Errorf("user: %q is not the name of a user", j.User)
	case strings.HasPrefix(j.User, "understudy"):
		return fmt.Errorf("user: %s belongs to the daemons; choose the application's user", j.User)
	case j.Where != jobs.OnActive && j.Where != jobs.OnRunner && j.Where != jobs.OnAny:
		return fmt.Errorf("where: %q is not active, runner or any", j.Where)
	case j.Concurrency < 1 || j.Concurrency > 100:
		return errors.New("concurrency must be from 1 to 100")
	case j.Timeout < 0 || j.Retries < 0 || j.RetryDelay < 0:
		return errors.New("timeout, retries and retry_delay must not be negative")
	}
	for name, p := range j.Parameters {
		if !parameterName.MatchString(name) {
			return fmt.Errorf("parameters: %q must have 1 to 32 lower-case letters, digits and underscores", name)
		}
		if _, err := regexp.Compile(p.Pattern); err != nil {
			return fmt.Errorf("parameters.%s.pattern: %w", name, err)
		}
	}
	return nil
}

func (j Job) checkSchedule() error {
	switch {
	case j.Schedule == "" && j.TimeZone+j.Missed != "":
		return errors.New("time_zone and missed apply only to a schedule")
	case j.Schedule == "":
		return nil
	case j.Missed != "" && j.Missed != "run" && j.Missed != "skip":
		return fmt.Errorf("missed: %q is neither run nor skip", j.Missed)
	}
	if _, err := j.Arguments(nil); err != nil {
		return fmt.Errorf("with a schedule, every parameter needs a default: %w", err)
	}
	_, err := j.Times()
	return err
}

// Times returns the schedule, in its time zone.
func (j Job) Times() (cluster.Schedule, error) {
	if j.TimeZone == "" {
		return cluster.ParseSchedule(j.Schedule)
	}
	return cluster.ParseSchedule("TZ=" + j.TimeZone + " " + j.Schedule)
}

// Policy returns the rules for further attempts.
func (j Job) Policy() jobs.Policy {
	return jobs.Policy{Retries: j.Retries, RetryDelay: j.RetryDelay, Resumable: j.Resumable}
}

// Arguments checks the values of a caller, and returns them with the defaults as environment
// variables. Their prefix keeps a caller from setting any other variable.
func (j Job) Arguments(given map[string]string) (env []string, err error) {
	declared := slices.Sorted(maps.Keys(j.Parameters))
	for name := range given {
		if !slices.Contains(declared, name) {
			return nil, fmt.Errorf("the job %s has no parameter %.40q; it has %v", j.Name, name, declared)
		}
	}
	for _, name := range declared {
		p := j.Parameters[name]
		value, isGiven := given[name]
		pattern := cmp.Or(p.Pattern, plainValue)
		switch matches, _ := regexp.MatchString(`^(?:`+pattern+`)$`, value); {
		case !isGiven && p.Default == nil:
			return nil, fmt.Errorf("the job %s needs the parameter %s", j.Name, name)
		case !isGiven:
			value = *p.Default
		case !matches || len(value) > maxValue || strings.ContainsRune(value, 0):
			return nil, fmt.Errorf("the parameter %s must match %s, and have at most %d bytes", name, pattern, maxValue)
		}
		env = append(env, "JOB_PARAM_"+strings.ToUpper(name)+"="+value)
	}
	return env, nil
}
