package hosts

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/test/rig"
)

//go:embed testdata/redmine.sh
var redmineLayer string

// TestRedmine follows docs/tutorial.md with Debian's Redmine, and adds the faults that hosts have.
// A client creates issues with attachments all the time. None that was acknowledged may be lost.
func TestRedmine(t *testing.T) {
	h := newHosts(t)
	if h == nil {
		return
	}
	r := newTrial(h)
	r.installRedmine()
	ctx, cancel := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	writer.Go(func() { r.client.run(ctx) })
	defer writer.Wait()
	defer cancel()
	r.waitForIssues(30) // the data from before understudy

	r.scenario("cluster start and a join", func() { r.follow("start") })
	r.scenario("join with files on their way", r.joinWithoutFiles)
	r.scenario("hand-over and dump", func() { r.handOver("dump", "alpha") })
	r.scenario("hand-over", func() { r.handOver("hand-over", "beta") })
	r.scenario("PostgreSQL killed", r.killPostgres)
	r.scenario("power cut", r.cutActiveHost)
	r.scenario("reboot", r.rebootActiveHost)
	r.scenario("power cut of all hosts", r.cutAllHosts)
	r.scenario("upgrade with a migration", r.upgradeRedmine)
	r.lookUpIssues(r.client.acknowledged())
	r.scenario("restore of a dump", r.restoreDump)

	for _, b := range r.blocks {
		t.Errorf("%s was not run", b.Where)
	}
	r.writeReport()
}

// installRedmine follows the tutorial up to the start of the cluster. It leaves alpha with a
// Redmine that has a project and an API.
func (r *trial) installRedmine() {
	ctx := r.t.Context()
	makePackage := sync.OnceValues(r.makePackage)
	go makePackage() // meanwhile the hosts install Redmine
	defer makePackage()
	must(r.t, r.Lab.AddLayer(ctx, redmineLayer, r.opts.Log))
	for i, name := range docs.Members {
		must(r.t, r.Add(ctx, name, i+1))
	}
	must(r.t, r.Add(ctx, Balancer, 100))
	r.follow("install")
	deb, err := makePackage()
	must(r.t, err)
	for _, name := range docs.Members {
		must(r.t, copyFile(deb, r.inHome(name, filepath.Base(deb))))
	}
	r.follow("pack")
	r.copyFromAlpha("redmine-settings.tar", "beta", "gamma")
	r.follow("configure")
	r.query("alpha", database, `update users set must_change_passwd = false;
		insert into settings (name, value, updated_on) values ('rest_api_enabled', '1', now())`)
	r.client.connectTo(network + "1:3000")
	r.waitFor("Redmine answers", func() error {
		_, err := r.client.request(ctx, http.MethodGet, "/users/current.json", "", nil)
		return err
	})
	project := []byte(`{"project": {"name": "Trial", "identifier": "trial"}}`)
	must(r.t, r.client.post(ctx, "/projects.json", "application/json", project, new(any)))
}

// makePackage builds understudy's Debian package on this host, and returns its path.
func (r *trial) makePackage() (string, error) {
	dist := filepath.Join(r.Lab.Dir(), "dist")
	out, err := exec.CommandContext(r.t.Context(), "make", "-C", r.opts.Tree, "package", "DIST="+dist).CombinedOutput()
	made, _ := filepath.Glob(dist + "/*.deb") // the pattern is valid
	if err != nil || len(made) != 1 {
		return "", fmt.Errorf("make package: %v, made %q\n%s", err, made, out)
	}
	return made[0], nil
}

// joinWithoutFiles lets gamma join while no file reaches it. A hand-over to gamma must wait for the
// files: it times out at first, and succeeds once they can arrive.
func (r *trial) joinWithoutFiles() {
	r.blockFiles("gamma")
	r.follow("join")
	r.waitFor("gamma lacks nothing but files", func() error {
		s, err := r.Status(r.t.Context(), "alpha")
		if problems := rig.Problems(s); err == nil && !slices.Equal(problems, []string{"files of gamma is FAIL"}) {
			err = fmt.Errorf("the problems are %q", problems)
		}
		return err
	})
	out, err := r.Script(r.t.Context(), "alpha", "sudo understudy cluster set-active --timeout 3s gamma")
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != 4 {
		r.t.Fatalf("a hand-over to a node without files must time out: %v\n%s", err, out)
	}
	r.t.Log(out)
	r.waitForIssues(3) // the client still connects to alpha

	r.unblockFiles("gamma")
	r.t.Log(r.script("alpha", "sudo understudy cluster set-active gamma"))
	must(r.t, r.checkDisk("gamma", r.client.acknowledged()))
	r.follow("watch")
	r.copyFromAlpha("haproxy.cfg", Balancer)
	r.follow("balance")
	r.client.connectTo(balancerAddress)
}

// handOver follows a step that makes a node active. That node must have every file at once.
func (r *trial) handOver(step, to string) {
	r.follow(step)
	must(r.t, r.checkDisk(to, r.client.acknowledged()))
	if active := r.healthy().Active; active != to {
		r.t.Fatalf("%s is active, want %s", active, to)
	}
}

func (r *trial) killPostgres() {
	before := r.healthy()
	r.follow("crash")
	r.healthyAfter(before)
	r.follow("explain")
}

// cutActiveHost cuts the power of the active host while it has files that no other host has. The
// cluster must report that, and add the files when the host returns.
func (r *trial) cutActiveHost() {
	ctx, before := r.t.Context(), r.healthy()
	survivor := before.Standbys()[0]
	unsent := r.createUnsentFiles(before.Active)
	cut := time.Now()
	must(r.t, r.ByName[before.Active].PowerCut(ctx))
	r.waitFailover(before)
	warning := before.Active + " may be missing"
	r.waitForFilesEvent(survivor, cut, warning)
	r.waitFor("files status warns of missing files", func() error {
		out, err := r.Script(ctx, survivor, "sudo understudy files status")
		if err == nil && !strings.Contains(out, warning) {
			err = errors.New(out)
		}
		return err
	})
	r.waitForIssues(3)
	recent := r.client.acknowledged()[r.checked:]
	r.lookUpIssues(recent)
	missing, err := r.client.missingAttachments(ctx, recent)
	must(r.t, err)
	if r.missingDuringCut = len(missing); len(missing) < len(unsent) {
		r.t.Fatalf("only %d attachments are missing, although %d were never sent", len(missing), len(unsent))
	}
	returned := time.Now()
	must(r.t, r.Boot(ctx, before.Active))
	r.waitForFilesEvent(survivor, returned, "merged")
}

// createUnsentFiles returns uploads that are on the active host alone, until it boots again.
func (r *trial) createUnsentFiles(active string) []upload {
	r.blockFiles(active)
	return r.waitForIssues(5)
}

// rebootActiveHost looks up the attachments while the host is still off.
func (r *trial) rebootActiveHost() {
	before := r.healthy()
	must(r.t, r.ByName[before.Active].PowerOff(r.t.Context()))
	r.waitFailover(before)
	r.waitForIssues(3)
	r.lookUp(r.client.acknowledged()[r.checked:])
	must(r.t, r.Boot(r.t.Context(), before.Active))
}

// cutAllHosts cuts all hosts at once. The former active host has unsent files, and boots last.
func (r *trial) cutAllHosts() {
	before := r.healthy()
	r.createUnsentFiles(before.Active)
	failures := make([]error, len(docs.Members))
	var cuts sync.WaitGroup
	for i, name := range docs.Members {
		cuts.Go(func() { failures[i] = r.ByName[name].PowerCut(r.t.Context()) })
	}
	cuts.Wait()
	must(r.t, errors.Join(failures...))
	for _, name := range append(before.Standbys(), before.Active) {
		must(r.t, r.Boot(r.t.Context(), name))
	}
	r.healthyAfter(before)
}

func (r *trial) upgradeRedmine() {
	r.follow("migrate")
	r.healthy()
	r.waitForIssues(3)
	r.handOver("restart", "beta")
	r.query("beta", database, "select sum(votes) from issues")
}

// restoreDump deletes an old issue by mistake, and goes back to the dump. The issue returns with
// its attachment. Later issues leave Redmine, but stay in the replaced database.
func (r *trial) restoreDump() {
	ctx, dump := r.t.Context(), r.followed["dump"]
	dumped := filter(r.client.acknowledged(), func(u upload) bool { return u.done.Before(dump.began) })
	deleted := withIssue(dumped)[:1]
	_, err := r.client.request(ctx, http.MethodDelete, fmt.Sprintf("/issues/%d.json", deleted[0].issue), "", nil)
	must(r.t, err)
	for _, name := range docs.Members {
		r.waitFor("the deleted attachment is gone from "+name, func() error {
			if r.checkDisk(name, deleted) == nil {
				return errors.New("the file still exists")
			}
			return nil
		})
	}
	r.follow("restore")
	r.healthy()
	r.waitForIssues(3)
	r.lookUp(r.client.acknowledged()[r.checked:])
	later := withIssue(sentAfter(r.client.acknowledged(), dump.ended))
	r.follow("swap")
	r.replaced = true
	fresh := r.waitForIssues(3)
	r.checked = slices.Index(r.client.acknowledged(), fresh[0])

	r.lookUp(dumped)
	r.query("alpha", database, "select sum(votes) from issues")
	gone, err := r.client.missingIssues(ctx, later)
	must(r.t, err)
	if len(gone) != len(later) {
		r.t.Errorf("Redmine still shows %d issues that are newer than the dump", len(later)-len(gone))
	}
}
