package services

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

func TestAUnitRunsTheContainersThatItNames(t *testing.T) {
	worker := Container{Name: "shop-worker-1", Project: "/srv/shop"}
	for _, c := range []struct {
		dir, command string
		runs         bool
	}{
		{"/srv/shop", "/usr/bin/docker compose up", true},
		{"/srv", "/usr/local/bin/docker-compose -f shop/compose.yaml up", true},
		{"", "/usr/bin/docker compose --file=/srv/shop/compose.yaml up", true},
		{"", "/usr/bin/docker compose --project-directory /srv/shop/ up", true},
		{"", "/usr/bin/env docker start -a shop-worker-1", true},
		{"", "/usr/bin/docker run --name=shop-worker-1 shop", true},
		{"", "/usr/bin/docker run --name other -v /srv/shop/data:/data shop", false},
		{"", "/usr/bin/docker run --rm --name shop-worker-1 shop", true},
		{"", "/usr/bin/docker run --name other -e WORKER=shop-worker-1 --link shop-worker-1 shop", false},
		{"", "/usr/bin/docker run --rm portainer start", false},
		{"/srv/shop", "/usr/bin/docker run --name other --env-file /srv/shop/.env shop", false},
		{"/srv/shop", "/usr/bin/docker compose run --rm worker", true},
		{"/srv/blog", "/usr/bin/docker compose up", false},
		{"/srv/shop", "/opt/shop/worker", false},
		{"", "", false},
	} {
		d := definitionOf(map[string]any{"WorkingDirectory": c.dir})
		if d.Command = strings.Fields(c.command); d.Runs(worker) != c.runs {
			t.Errorf("%+v: got %v", c, !c.runs)
		}
		if d.Runs(Container{Name: "portainer"}) {
			t.Errorf("%+v runs a container that it does not name", c)
		}
	}
}

// TestDocker needs root. "make e2e-admin" runs it.
func TestDocker(t *testing.T) {
	startDocker(t)
	if got, err := RestartingContainers(t.Context()); len(got) > 0 || err != nil {
		t.Fatalf("got %+v, %v without any container", got, err)
	}
	script := `tar -c -T /dev/null | docker import - empty
		docker create --name plain empty /app
		docker create --name never --restart no empty /app
		docker create --name shop --restart always empty /app
		docker create --name worker --restart unless-stopped -l com.docker.compose.project.working_dir=/srv/shop empty /app`
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	got, err := RestartingContainers(t.Context())
	slices.SortFunc(got, func(a, b Container) int { return strings.Compare(a.Name, b.Name) })
	if want := []Container{{"shop", "always", ""}, {"worker", "unless-stopped", "/srv/shop"}}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
}

// startDocker starts a daemon with its own network, /run and /etc, and makes it the default one.
func startDocker(t *testing.T) {
	programs, err := filepath.Abs("../bin/docker/usr")
	if _, missing := os.Stat(programs); err != nil || missing != nil {
		t.Fatal("Docker is missing; run 'packaging/setup admin'")
	}
	dir := t.TempDir()
	t.Setenv("PATH", programs+"/bin:"+programs+"/sbin:"+os.Getenv("PATH"))
	t.Setenv("DOCKER_HOST", "unix://"+dir+"/socket")
	daemon := exec.Command("unshare", "--net", "--mount", "sh", "-ec", `for d in /run /etc /opt; do mount -t tmpfs none $d; done
		echo root:x:0:0::/:/bin/sh >/etc/passwd
		exec dockerd --data-root "$0/data" -H "$DOCKER_HOST" --iptables=false --bridge=none --storage-driver=vfs`, dir)
	daemon.Stderr = t.Output()
	if err := daemon.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = daemon.Process.Signal(syscall.SIGTERM)
		_ = daemon.Wait()
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := wait.Until(ctx, 100*time.Millisecond, func() (bool, error) { return exec.Command("docker", "ps").Run() == nil, nil }); err != nil {
		t.Fatalf("Docker does not start: %v", err)
	}
}
