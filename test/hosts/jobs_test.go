package hosts

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/test/jobload"
	"github.com/understudy-ha/understudy/test/rig"
)

// escape leaves its process group, and writes who it is.
const escape = `  - {name: escape, user: notes, timeout: 1s, command: [/bin/sh, -c, 'id --user --name; setsid sleep 4711 & exec sleep 600']}
`

// TestJobs enqueues 10,000 short and 50 long jobs through the load balancer, while hosts lose
// power, freeze and are cut off.
func TestJobs(t *testing.T) {
	h := newHosts(t, Options{Package: *prebuilt})
	if h == nil {
		return
	}
	_, err := h.Install(t.Context())
	must(t, err)
	must(t, h.Balance(t.Context()))
	h.script(h.healthy().Active, psql("postgres", "alter role notes superuser")) // to check the queue
	load, err := jobload.New(filepath.Join(h.Lab.Dir(), "backups"), h.connect)
	must(t, err)
	defer load.Close()
	for _, name := range docs.Members {
		h.script(name, "sudo tee --append /etc/understudy/understudy.yaml <<'END'\n"+jobload.Declarations("/mnt/backups")+escape+
			"END\nsudo systemctl restart understudy-job-runner")
	}
	if out := h.script("alpha", "sudo understudy jobs run escape --wait 2>&1 || grep -ls '471[1]' /proc/[0-9]*/cmdline || true"); !strings.Contains(out, "notes\n") ||
		!strings.Contains(out, "timeout") || strings.Contains(out, "/proc/") {
		t.Errorf("the job must run as notes, and leave no process:\n%s", out)
	}

	enqueued := make(chan error, 1)
	go func() { enqueued <- load.Run(t.Context(), 10_000, 3*time.Minute) }()
	faults := []func(rig.Status){h.powerCut(&figures{h: h}), h.cutOff("input", "output"), h.freezeHost, h.databaseDies, h.handOver}
	for i := 0; len(enqueued) == 0; i++ {
		faults[i%len(faults)](h.healthy())
		time.Sleep(5 * time.Second) // for the jobs
	}
	must(t, <-enqueued)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	result, err := load.Check(ctx)
	must(t, err)
	if h.logf("%s, in %d epochs", result, h.healthy().Epoch); len(result.Problems) > 0 || result.Resumed == 0 {
		t.Errorf("%q", result.Problems)
	}
}

// connect opens a session through the load balancer.
func (h *testCluster) connect(ctx context.Context) (*pgx.Conn, error) {
	conf, err := pgx.ParseConfig(h.Client().DSN + "&target_session_attrs=read-write")
	if err != nil {
		return nil, err
	}
	conf.DialFunc = h.Lab.Dial
	return pgx.ConnectConfig(ctx, conf)
}

// freezeHost stops all services of the active host, jobs included, until a job has had time to
// continue elsewhere.
func (h *testCluster) freezeHost(before rig.Status) {
	const signal = "sudo systemctl kill --signal=%s 'understudy-*.service' 'postgresql@*.service' || true"
	h.script(before.Active, fmt.Sprintf(signal, "STOP"))
	h.waitFailover(before)
	time.Sleep(4 * time.Second)
	h.script(before.Active, fmt.Sprintf(signal, "CONT"))
	h.healthyAfter(before)
}
