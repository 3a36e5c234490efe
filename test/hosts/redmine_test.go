package hosts

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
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

// TestRedmine follows docs/tutorial.md with Debian's Redmine on two managers and a witness, and
// adds the faults that hosts have. A client creates issues with attachments all the time, through
// the cluster's address. None that was acknowledged may be lost.
func TestRedmine(t *testing.T) {
	t.Parallel()
	busy.RLock()
	t.Cleanup(busy.RUnlock)
	h := newHosts(t, Options{})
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

	r.scenario("cluster start", r.start)
	r.scenario("join with files on their way", r.joinWithoutFiles)
	r.scenario("join of the witness", r.joinWitness)
	r.scenario("first backup", r.backUp)
	r.scenario("hand-over", func() { r.handOver("hand-over", "beta") })
	r.scenario("PostgreSQL killed", r.killPostgres)
	r.scenario("Redmine frozen", r.freezeRedmine)
	r.scenario("wrong password", r.mistypePassword)
	r.scenario("power cut", r.cutActiveHost)
	r.scenario("reboot", r.rebootActiveHost)
	r.scenario("power cut of all hosts", r.cutAllHosts)
	r.scenario("upgrade with a migration", r.upgradeRedmine)
	r.scenario("Redmine stopped in maintenance", r.stopInMaintenance)
	r.lookUpIssues(r.client.acknowledged())
	r.scenario("reminders as a scheduled job", r.sendReminders)
	r.scenario("restore drill", func() { r.follow("drill") })
	r.scenario("restore after a mistake", r.restoreAfterMistake)

	for _, b := range r.blocks {
		t.Errorf("%s was not run", b.Where)
	}
	r.writeReport()
}

// installRedmine follows the tutorial up to the start of the cluster. It leaves alpha with a
// Redmine that has a project and an API.
func (r *trial) installRedmine() {
	ctx := r.t.Context()
	must(r.t, r.Lab.AddLayer(ctx, redmineLayer, r.opts.Log))
	for i, name := range docs.Members {
		must(r.t, r.Add(ctx, name, i+1))
	}
	r.follow("install")
	must(r.t, r.distribute(*prebuilt))
	r.follow("configure")
	r.script("alpha", "sudo tee "+settingsFolder+`/configuration.yml <<END
production:
  email_delivery:
    delivery_method: :file
    file_settings: {location: /var/tmp/mail}
END`)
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

// start starts the cluster on alpha. From then on the client uses the cluster's address.
func (r *trial) start() {
	r.follow("start")
	r.waitForHolder("alpha")
	r.client.connectTo(clusterAddress + ":3000")
}

// joinWithoutFiles lets beta join while no attachment reaches it. A hand-over to beta must wait for
// the files: it times out at first, and succeeds once they can arrive.
func (r *trial) joinWithoutFiles() {
	if r.settings("alpha") == r.settings("beta") {
		r.t.Fatal("beta has alpha's settings before it joins")
	}
	r.blockFiles("beta")
	r.follow("join")
	r.waitFor("beta lacks nothing but files", func() error {
		s, err := r.Status(r.t.Context(), "alpha")
		if problems := rig.Problems(s); err == nil && !slices.Equal(problems, []string{"files of beta is FAIL"}) {
			err = fmt.Errorf("the problems are %q", problems)
		}
		return err
	})
	out, err := r.Script(r.t.Context(), "alpha", "sudo understudy cluster set-active --timeout 3s beta")
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != 4 {
		r.t.Fatalf("a hand-over to a node without files must time out: %v\n%s", err, out)
	}
	r.log(out)
	r.waitForIssues(3)

	r.unblockFiles("beta")
	r.log(r.script("alpha", "sudo understudy cluster set-active beta"))
	must(r.t, r.checkDisk("beta", r.client.acknowledged()))
	r.follow("watch")
}

// joinWitness lets gamma join. It gets none of Redmine's data or secrets, and cannot become active.
func (r *trial) joinWitness() {
	r.follow("witness")
	r.script("gamma", `sudo test -e /etc/understudy/cluster-ssl/ca.crt
sudo test ! -e /etc/understudy/cluster-ssl/ca.key
test ! -e /etc/redmine/default/database.yml
test ! -e `+attachments)
	if out, err := r.Script(r.t.Context(), "alpha", "sudo understudy cluster set-active gamma 2>&1"); err == nil || !strings.Contains(out, "witness") {
		r.t.Errorf("set-active must refuse the witness: %v\n%s", err, out)
	}
}

// freezeRedmine stops the processes of the active node's Redmine. Only the check can notice that.
func (r *trial) freezeRedmine() {
	before := r.healthy()
	r.follow("freeze")
	r.waitFailover(before)
	r.waitForOutput("beta", "sudo understudy cluster nodes list", "On alpha: check redmine fails")
	r.waitForIssues(3)
	r.follow("thaw")
}

// mistypePassword writes a wrong password on the active node. The standby gets it and restarts its
// Redmine, whose check fails. The active node keeps serving. The standby recovers after the fix.
func (r *trial) mistypePassword() {
	const file = settingsFolder + "/database.yml"
	before := r.healthy()
	standby := before.Standbys()[0]
	r.script(before.Active, "sudo cp "+file+" right.yml; sudo sed --in-place 's/password:.*/password: wrong/' "+file)
	r.waitForOutput(before.Active, "sudo understudy cluster nodes list", "On "+standby+": check redmine fails")
	r.script(standby, "systemctl is-active redmine; sudo grep 'password: wrong' "+file)
	if out, err := r.Script(r.t.Context(), standby, "sudo understudy cluster set-active "+standby+" 2>&1"); err == nil || !strings.Contains(out, "check redmine fails") {
		r.t.Fatalf("set-active must refuse a node whose check fails: %v\n%s", err, out)
	}
	r.script(before.Active, "sudo cp right.yml "+file)
	r.checkNoFailover(before)
}

// stopInMaintenance stops Redmine on the active node. It must stay stopped, on the same node, until
// the maintenance ends.
func (r *trial) stopInMaintenance() {
	before := r.healthy()
	r.script(before.Active, `sudo understudy cluster maintenance on redmine.service
sudo systemctl stop redmine.service
sleep 15 # longer than a stopped unit needs to cause a hand-over
test "$(systemctl is-active redmine.service)" = inactive`)
	r.waitForOutput(before.Standbys()[0], "sudo understudy cluster status", "maintenance is on for redmine.service")
	r.script(before.Active, "sudo understudy cluster maintenance off")
	r.waitForIssues(3)
	r.checkNoFailover(before)
}

func (r *trial) checkNoFailover(before rig.Status) {
	r.t.Helper()
	if after := r.healthy(); after.Epoch != before.Epoch {
		r.t.Fatalf("%s is active in epoch %d, want %s in epoch %d", after.Active, after.Epoch, before.Active, before.Epoch)
	}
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
	r.waitForOutput(survivor, "sudo understudy files status", warning)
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
	for _, name := range append(before.Standbys(), "gamma", before.Active) {
		must(r.t, r.Boot(r.t.Context(), name))
	}
	r.healthyAfter(before)
}

func (r *trial) upgradeRedmine() {
	r.follow("migrate")
	r.handOver("restart", "beta")
	r.query("beta", database, "select sum(votes) from issues")
}

// backUp turns the backups on. They then run through all faults.
func (r *trial) backUp() {
	r.follow("key")
	key := r.script("alpha", "sudo cat /etc/understudy/backup.key")
	r.script("beta", "sudo install --mode 600 /dev/stdin /etc/understudy/backup.key <<<'"+strings.TrimSpace(key)+"'")
	r.follow("backup")
	r.script("alpha", "sudo understudy cluster set-active alpha")
}

// restoreAfterMistake deletes an old and a new issue, and goes back to the second before. Both
// return with their attachments, although no backup has the new one. Later issues leave Redmine.
func (r *trial) restoreAfterMistake() {
	ctx := r.t.Context()
	deleted := append(withIssue(r.client.acknowledged())[:1], r.waitForIssues(1)[0])
	at := time.Now().Truncate(time.Second).Add(time.Second)
	time.Sleep(time.Until(at.Add(time.Second)))
	for _, u := range deleted {
		_, err := r.client.request(ctx, http.MethodDelete, fmt.Sprintf("/issues/%d.json", u.issue), "", nil)
		must(r.t, err)
		for _, name := range managers {
			r.waitFor("the deleted attachment is gone from "+name, func() error {
				if r.checkDisk(name, []upload{u}) == nil {
					return errors.New("the file still exists")
				}
				return nil
			})
		}
	}

	for i := range r.blocks {
		r.blocks[i].Text = strings.ReplaceAll(r.blocks[i].Text, "yesterday 17:00", at.Format(time.RFC3339))
	}
	r.follow("restore")
	restored := time.Now()
	r.healthy()
	r.waitForIssues(3)

	// The numbers of the undone issues are used again, so an issue counts only with its subject.
	undone := r.client.forget(at, restored)
	gone, err := r.client.missingIssues(ctx, withIssue(sentAfter(undone, at)))
	must(r.t, err)
	if len(gone) == 0 || len(gone) != len(withIssue(sentAfter(undone, at))) {
		r.t.Errorf("only %d of the %d later issues have left Redmine", len(gone), len(withIssue(sentAfter(undone, at))))
	}
	r.lookUp(deleted)
	r.query("alpha", database, "select sum(votes) from issues")
}

// sendReminders lets Redmine's periodic task run within the next minute or so, and hands over
// before that. One mail must arrive, from the new active node.
func (r *trial) sendReminders() {
	const mailbox = "/var/tmp/mail/admin@example.net"
	before := r.healthy()
	next := before.Standbys()[0]
	r.query(before.Active, database, "update issues set due_date = current_date, assigned_to_id = 1 where id = 1")
	due := time.Now().Add(15 * time.Second).Truncate(time.Minute).Add(time.Minute)
	for i := range r.blocks {
		r.blocks[i].Text = strings.ReplaceAll(r.blocks[i].Text, "0 7 * * 1-5", fmt.Sprintf(`"%d * * * *"`, due.Minute()))
	}
	r.follow("jobs")
	r.script(next, "sudo understudy cluster set-active "+next)
	time.Sleep(time.Until(due))
	r.waitForOutput(before.Active, "sudo understudy jobs history", "succeeded")
	mails := "sudo grep --count '^Subject: .*due in the next' " + mailbox + " 2>/dev/null || true"
	if got := []string{r.script(next, mails), r.script(before.Active, mails)}; strings.TrimSpace(got[0]) != "1" || len(strings.Trim(got[1], "0\n")) > 0 {
		r.t.Errorf("%s and %s have sent %q reminders, want 1 and 0:\n%s", next, before.Active, got, r.script(next, "sudo understudy jobs logs 1 2>&1"))
	}
}
