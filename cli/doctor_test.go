package cli

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

func TestDoctorJudgesPings(t *testing.T) {
	for reached, want := range map[cluster.Tri]string{
		cluster.Yes:     "ok        this host gets an answer when it pings [10.0.0.1]",
		cluster.No:      "warning   this host gets no answer when it pings [10.0.0.1]",
		cluster.Unknown: "",
	} {
		var out strings.Builder
		printFindings(&out, judgePings([]netip.Addr{netip.MustParseAddr("10.0.0.1")}, reached))
		if got, _, _ := strings.Cut(strings.TrimSpace(out.String()), ","); got != want {
			t.Errorf("%v: got %q, want %q", reached, got, want)
		}
	}
}

func TestDoctorNamesAFullRunDirectory(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	for options, want := range map[string]int{"size=1m": 0, "size=0,nr_inodes=0": 0, "size=4k": 1, "nr_inodes=2": 1} {
		dir := t.TempDir()
		if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, options); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
		if err := os.WriteFile(filepath.Join(dir, "file"), []byte("x"), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := checkRunDir(dir); len(got) != want {
			t.Errorf("%s: got %v, want %d findings", options, got, want)
		}
	}
}

func TestDoctorWarnsOfBackupsWithoutLandlock(t *testing.T) {
	backup, folders := &config.Backup{}, []config.Folder{{Path: "/srv"}}
	for name, c := range map[string]struct {
		kind        cluster.Kind
		conf        config.Config
		hasLandlock bool
		want        string
	}{
		"no Landlock": {cluster.Manager, config.Config{Backup: backup, Files: folders}, false, "warning"},
		"Landlock":    {cluster.Manager, config.Config{Backup: backup, Files: folders}, true, "ok"},
		"no backups":  {cluster.Manager, config.Config{Files: folders}, false, ""},
		"no folders":  {cluster.Manager, config.Config{Backup: backup}, false, "warning"},
		"a runner":    {cluster.Runner, config.Config{Backup: backup, Files: folders}, false, ""},
	} {
		var out strings.Builder
		h := &node.Host{Config: c.conf, Record: node.Record{Node: cluster.Node{Kind: c.kind}}}
		printFindings(&out, judgeLandlock(h, c.hasLandlock))
		if got, _, _ := strings.Cut(out.String(), " "); got != c.want {
			t.Errorf("%s: got %q, want %q", name, &out, c.want)
		}
	}
}

func TestDoctorNamesLeaderUnitsThatRunDocker(t *testing.T) {
	for command, findings := range map[string]int{
		"/usr/bin/docker compose up -d": 1, "/usr/local/bin/docker-compose up": 1, "/usr/bin/env docker start -a shop": 1,
		"/opt/shop/worker": 0, "": 0,
	} {
		if got := judgeDocker("worker.service", services.Definition{Command: strings.Fields(command)}); len(got) != findings {
			t.Errorf("%q: got %+v, want %d findings", command, got, findings)
		}
	}
}

func TestDoctorNamesUnitsThatStartPostgres(t *testing.T) {
	for wanted, findings := range map[string]int{"postgresql.service": 1, "postgresql@15-main.service": 1, "postgresql@15-other.service": 0} {
		if got := judgeDependencies("web.service", []string{"sysinit.target", wanted}, "postgresql@15-main"); len(got) != findings {
			t.Errorf("%s: got %+v, want %d findings", wanted, got, findings)
		}
	}
}

func TestDoctorNamesLinksOutOfTheConfigPaths(t *testing.T) {
	root := t.TempDir()
	h := &node.Host{Layout: config.Paths(root)}
	h.Record.Node.Kind = cluster.Manager
	for _, dir := range []string{"etc/web/enabled", "etc/web/available", "srv/files"} {
		if err := os.MkdirAll(filepath.Join(root, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	for name, target := range map[string]string{"site": "../available", "uploads": root + "/srv/files", "masked": "/dev/null", "self": "."} {
		if err := os.Symlink(target, filepath.Join(root, "etc/web/enabled", name)); err != nil {
			t.Fatal(err)
		}
	}
	h.Config.Etc = []config.EtcPath{{Path: "/etc/web/enabled"}, {Path: "/etc/missing"}}
	want := `has 2 symbolic links to what understudy does not copy, such as "` + root + `/etc/web/enabled/site" to "` + root + `/etc/web/available"`
	if got := checkConfigLinks(h); len(got) != 1 || !strings.Contains(got[0].Text, want) {
		t.Errorf("got %+v, want %s", got, want)
	}
	h.Config.Etc = append(h.Config.Etc, config.EtcPath{Path: "/etc/web/available"})
	h.Config.Files = []config.Folder{{Path: root + "/srv/files/"}}
	if got := checkConfigLinks(h); len(got) != 0 {
		t.Errorf("with the targets listed: %+v", got)
	}
}

func TestDoctorOnACloneNamesOnlyTheAddress(t *testing.T) {
	root := t.TempDir()
	for file, text := range map[string]string{
		config.Paths(root).Config:       "postgres: {bin_dir: /usr/bin, data_dir: /var/lib/db, config_file: /etc/db.conf, unit: db.service}",
		config.Paths(root).Membership(): `{"member": true, "node": {"name": "alpha", "address": "203.0.113.77", "kind": "manager"}}`,
	} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, []byte(text), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	var out strings.Builder
	app := App()
	app.Writer = &out
	err := app.RunContext(t.Context(), []string{"understudy", "--root", root, "doctor"})
	if err == nil || err.Error() != "found 1 problem" || !strings.Contains(out.String(), "Is it a clone of alpha?") {
		t.Errorf("got %v and\n%s", err, &out)
	}
}
