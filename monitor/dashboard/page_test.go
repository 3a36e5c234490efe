package dashboard

import (
	"encoding/json"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

func TestJobsAreShown(t *testing.T) {
	active := health.Node{Node: cluster.Node{Name: "a", Kind: cluster.Manager}, Online: true}
	active.Report.Mode = cluster.MajorityMode
	active.Report.Vitals.Jobs.Jobs = []cluster.JobSummary{{Name: "mail", Running: 1, Waiting: 2, Failed: 3, Next: time.Now()}}
	view := cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{"a": active.Node}, Leader: cluster.Leader{Node: "a", Held: true, Ready: true}}
	state := State{Snapshot: health.Snapshot{Self: "a", View: view, Nodes: []health.Node{active}}}
	event := New(Options{Log: slog.Default()}).renderSections(page{State: state})["jobs"]
	var section [2]string // its ID and its HTML
	if err := json.Unmarshal([]byte(strings.TrimPrefix(event, "data: ")), &section); err != nil {
		t.Fatal(err)
	}
	if got := section[1]; !strings.Contains(got, `mail</th><td>1</td><td>2</td><td class="bad">3</td>`) || !strings.HasSuffix(got, "</table></div>") {
		t.Errorf("got %s", got)
	}
}

func TestACheckWithoutAResultBlamesNoUnit(t *testing.T) {
	for output, want := range map[string]string{cluster.NoResult: "not checked", "not running: web": "a unit does not run"} {
		n := health.Node{Failing: map[string]string{"services": output}}
		if got := (page{}).services(n); got.Text != want || !got.Bad {
			t.Errorf("%s: got %+v, want %s", output, got, want)
		}
	}
}

// Only the check sees an unmount above a folder. file-sync's sandbox keeps the disk.
func TestFilesAreNotInSyncWhileTheirCheckFails(t *testing.T) {
	n := health.Node{Failing: map[string]string{string(cluster.CheckFiles): "not mounted"}}
	n.Report.Files = cluster.FilesReport{At: time.Now(), Complete: cluster.Yes}
	if got := (page{}).files(n); got.Text == "in sync" || !got.Bad {
		t.Errorf("got %+v", got)
	}
}
