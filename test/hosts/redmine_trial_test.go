package hosts

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/docs"
)

// Where docs/tutorial.md keeps Redmine's data.
const (
	database       = "redmine_default"
	attachments    = "/var/lib/redmine/default/files"
	settingsFolder = "/etc/redmine/default"
)

// managers are the hosts that run Redmine. gamma is the witness.
var managers = []string{"alpha", "beta"}

// trial is a cluster that runs Redmine, with its client.
type trial struct {
	*testCluster
	client *redmineClient

	blocks  []docs.Block // of the tutorial, not yet run
	checked int          // this many uploads were looked up in earlier scenarios

	results          []string // lines of the report
	missingDuringCut int      // attachments
}

func newTrial(h *testCluster) *trial {
	blocks, err := docs.ForHosts("../../docs/tutorial.md")
	must(h.t, err)
	transport := &http.Transport{DialContext: h.Lab.Dial, DisableKeepAlives: true}
	client := &redmineClient{http: &http.Client{Transport: transport, Timeout: time.Minute}}
	return &trial{testCluster: h, client: client, blocks: blocks}
}

// latestEvents returns the cluster's last events, from the first member that answers.
func latestEvents(h *Hosts) string {
	for _, name := range docs.Members {
		if h.ByName[name] == nil {
			continue
		}
		if out, err := h.Script(context.Background(), name, "sudo understudy cluster events | tail --lines 20"); err == nil {
			return out
		}
	}
	return ""
}

// latestLogs returns the end of Redmine's and understudy's logs on each machine.
func latestLogs(h *Hosts) (logs string) {
	for name := range h.ByName {
		out, _ := h.Script(context.Background(), name, // a machine may be off, or have no log
			"sudo journalctl --unit redmine --lines 15; sudo tail --lines 50 /var/log/{redmine/default/production,understudy/cluster}.log")
		logs += name + ":\n" + out
	}
	return logs
}

// follow runs the blocks of the tutorial that are marked step=NAME.
func (r *trial) follow(step string) {
	r.t.Helper()
	inStep := func(b docs.Block) bool { return b.Attrs["step"] == step }
	if !slices.ContainsFunc(r.blocks, inStep) {
		r.t.Fatalf("the tutorial has no step %q", step)
	}
	for _, b := range r.blocks {
		if inStep(b) {
			must(r.t, r.runBlock(r.t.Context(), b))
		}
	}
	r.blocks = slices.DeleteFunc(r.blocks, inStep)
}

// scenario lets something happen and waits until the cluster has recovered. Then every manager must
// get all rows, files and settings, and Redmine must serve those that are new.
func (r *trial) scenario(name string, happen func()) {
	r.t.Helper()
	r.log("scenario: " + name)
	began := time.Now()
	happen()
	state := r.healthy()
	r.waitForIssues(3)
	all := r.client.acknowledged()
	for _, name := range append(state.Standbys(), state.Active) {
		r.waitFor(name+" has all rows", func() error { return r.checkRows(name, all) })
		r.waitFor(name+" has all files", func() error { return r.checkDisk(name, all) })
		if got, want := r.settings(name), r.settings(state.Active); got != want {
			r.t.Fatalf("%s has the settings\n%swant\n%s", name, got, want)
		}
	}
	r.lookUp(all[r.checked:])
	r.checked = len(all)

	created, last, outage := withIssue(sentAfter(all, began)), began, time.Duration(0)
	for _, u := range created {
		outage, last = max(outage, u.done.Sub(last)), u.done
	}
	r.results = append(r.results, fmt.Sprintf("%s\t%d\t%.1f s", name, len(created), outage.Seconds()))
	r.logf("scenario passed in %.0f s, with %d uploads so far", time.Since(began).Seconds(), len(all))
}

// waitForIssues returns at least n issues that the client sends from now on.
func (r *trial) waitForIssues(n int) (created []upload) {
	r.t.Helper()
	now := time.Now()
	r.waitFor("Redmine acknowledges issues", func() error {
		if created = withIssue(sentAfter(r.client.acknowledged(), now)); len(created) < n {
			return fmt.Errorf("%d of %d, last failure: %v", len(created), n, r.client.lastFailure())
		}
		return nil
	})
	return created
}

// lookUp asks Redmine once for each issue and each attachment.
func (r *trial) lookUp(uploads []upload) {
	r.t.Helper()
	r.lookUpIssues(uploads)
	missing, err := r.client.missingAttachments(r.t.Context(), uploads)
	must(r.t, err)
	must(r.t, noneMissing("attachments in Redmine", missing, uploads))
}

func (r *trial) lookUpIssues(uploads []upload) {
	r.t.Helper()
	missing, err := r.client.missingIssues(r.t.Context(), uploads)
	must(r.t, err)
	must(r.t, noneMissing("issues in Redmine", missing, uploads))
}

// checkDisk compares the uploads with the files of one host, by content.
func (r *trial) checkDisk(host string, uploads []upload) error {
	files, err := filepath.Glob(r.ByName[host].Path(attachments + "/*/*/[0-9]*")) // YEAR/MONTH/TIME_NAME
	if err != nil {
		return err
	}
	byName := map[string]string{}
	for _, file := range files {
		_, name, _ := strings.Cut(filepath.Base(file), "_")
		byName[name] = file
	}
	return noneMissing("files on "+host, filter(uploads, func(u upload) bool {
		content, err := os.ReadFile(byName[u.name])
		return err != nil || !bytes.Equal(content, u.content())
	}), uploads)
}

// settings lists Redmine's settings on a host, with owners, modes and checksums.
func (r *trial) settings(host string) string {
	r.t.Helper()
	return r.script(host, "sudo find "+settingsFolder+` -printf '%p %u:%g %m\n' -type f -exec sha256sum {} + | sort`)
}

// checkRows looks for the rows of the uploads in PostgreSQL on one host.
func (r *trial) checkRows(host string, uploads []upload) error {
	const rows = "select 'issue', id, subject from issues union all select 'attachment', id, filename from attachments"
	out, err := r.Script(r.t.Context(), host, psql(database, rows))
	if err != nil {
		return err
	}
	has := func(kind string, id int, name string) bool {
		return id == 0 || strings.Contains(out, fmt.Sprintf("%s|%d|%s\n", kind, id, name))
	}
	return noneMissing("rows on "+host, filter(uploads, func(u upload) bool {
		return !has("issue", u.issue, u.name) || !has("attachment", u.attachment, u.name)
	}), uploads)
}

func noneMissing(what string, missing, all []upload) error {
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("%d of %d %s are missing or differ; the first is %s, acknowledged at %s",
		len(missing), len(all), what, missing[0].name, missing[0].done.Format(time.StampMilli))
}

func psql(db, sql string) string {
	return "cd /; sudo -u postgres psql --no-align --tuples-only " + db + ` --command="` + sql + "\"\n"
}

func (r *trial) query(host, db, sql string) {
	r.t.Helper()
	r.script(host, psql(db, sql))
}

// waitForFilesEvent waits for an event about files that is later than a time and contains text.
func (r *trial) waitForFilesEvent(host string, after time.Time, text string) {
	r.t.Helper()
	r.waitFor("an event says "+text, func() error {
		out, err := r.Script(r.t.Context(), host, "sudo understudy cluster events --json --since 10m")
		if err != nil {
			return err
		}
		var events []cluster.Event
		if err := json.Unmarshal([]byte(out), &events); err != nil {
			return err
		}
		for _, e := range events {
			if e.Kind == cluster.EventFiles && e.At.After(after) && strings.Contains(e.Message, text) {
				r.logf("event after %.1f s: %s", e.At.Sub(after).Seconds(), e.Message)
				return nil
			}
		}
		return fmt.Errorf("the events are:\n%s", out)
	})
}

// blockFiles drops a host's file-sync traffic until unblockFiles, or until the host boots again.
func (r *trial) blockFiles(host string) {
	r.t.Helper()
	const drop = "priority 0; tcp sport 22000 drop; tcp dport 22000 drop; }"
	must(r.t, r.ByName[host].Network(r.t.Context(), "nft", "table inet files { "+
		"chain input { type filter hook input "+drop+"; chain output { type filter hook output "+drop+"; }"))
}

func (r *trial) unblockFiles(host string) {
	r.t.Helper()
	must(r.t, r.ByName[host].Network(r.t.Context(), "nft", "delete table inet files"))
}

func (r *trial) writeReport() {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintf(table, "\nREDMINE\tNEW_ISSUES\tLONGEST_OUTAGE\n%s\n", strings.Join(r.results, "\n"))
	must(r.t, table.Flush())
	fmt.Fprintf(&text, "\n%d attachments acknowledged and found; %d were missing while their host had no power\n",
		r.checked, r.missingDuringCut)
	r.log(text.String())
	if *report != "" {
		must(r.t, writeText(*report+"-redmine.txt", text.String()))
	}
}
