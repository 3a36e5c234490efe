package services

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"path"
	"slices"
	"strings"
)

// DockerUnit is the unit of Docker's daemon.
const DockerUnit = "docker.service"

// Container is a container that Docker starts by itself when the host boots.
type Container struct {
	Name    string
	Policy  string // its restart policy
	Project string // the directory of its Compose project, if it has one
}

// RestartingContainers asks Docker for the containers that have a restart policy. That includes
// on-failure, because Docker counts a crash of the host as a failure.
func RestartingContainers(ctx context.Context) (containers []Container, err error) {
	ids, err := docker(ctx, "ps", "--all", "--quiet")
	if err != nil || len(ids) == 0 {
		return nil, err
	}
	out, err := docker(ctx, append([]string{"container", "inspect"}, strings.Fields(string(ids))...)...)
	var all []struct {
		Name       string
		Config     struct{ Labels map[string]string }
		HostConfig struct{ RestartPolicy struct{ Name string } }
	}
	// The command fails if a container has just been removed, but it still prints the others.
	if invalid := json.Unmarshal(out, &all); invalid != nil {
		return nil, cmp.Or(err, invalid)
	}
	for _, c := range all {
		if policy := c.HostConfig.RestartPolicy.Name; policy != "" && policy != "no" {
			containers = append(containers,
				Container{strings.TrimPrefix(c.Name, "/"), policy, c.Config.Labels["com.docker.compose.project.working_dir"]})
		}
	}
	return containers, nil
}

func docker(ctx context.Context, args ...string) ([]byte, error) {
	out, err := exec.CommandContext(ctx, "docker", args...).Output()
	if err != nil {
		return out, fmt.Errorf("docker %s: %w", args[0], err)
	}
	return out, nil
}

// RunsDocker reports whether the unit's command is Docker or Docker Compose.
func (d Definition) RunsDocker() bool {
	return slices.ContainsFunc(d.Command, func(word string) bool { return strings.TrimSuffix(path.Base(word), "-compose") == "docker" })
}

// Runs reports whether the unit runs Docker, and names the container or its Compose project.
func (d Definition) Runs(c Container) bool {
	if !d.RunsDocker() {
		return false
	}
	// The other words of "docker run" may name an image, or a container that this one connects to.
	if i := slices.Index(d.Command, "run"); i >= 0 && !slices.ContainsFunc(d.Command[:i], isCompose) {
		line := strings.Join(d.Command[i:], " ") + " "
		return strings.Contains(line, " --name "+c.Name+" ") || strings.Contains(line, " --name="+c.Name+" ")
	}
	return c.Project != "" && c.Project == d.Dir || slices.ContainsFunc(d.Command[1:], func(word string) bool {
		word = word[strings.Index(word, "=")+1:] // as in --file=compose.yaml
		if word == c.Name {
			return true
		}
		if !path.IsAbs(word) {
			word = path.Join("/", d.Dir, word)
		}
		return path.Clean(word) == c.Project || path.Dir(word) == c.Project
	})
}

func isCompose(word string) bool { return strings.TrimPrefix(path.Base(word), "docker-") == "compose" }
