package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/jobload"
	"github.com/understudy-ha/understudy/test/rig"
)

// withJobs is a cluster of three managers and a runner.
type withJobs struct {
	*testCluster
	load *jobload.Load
}

const moreJobs = `  - name: greet
    command: [/bin/sh, -c, 'echo hello $JOB_PARAM_WHO $JOB_PARAM_MOOD; echo attempt $JOB_ATTEMPT >&2; test $JOB_PARAM_MOOD = good']
    parameters: {who: {}, mood: {pattern: good|bad, default: good}}
    retries: 1
    retry_delay: 100ms
    sql_roles: [app]
    token_file: /etc/understudy/greet.token
  - {name: here, command: [/bin/sh, -c, 'echo begun; exec sleep 600']}
  - {name: there, where: runner, command: [/bin/sh, -c, 'echo begun; exec sleep 600']}
  - {name: slow, timeout: 200ms, command: [/bin/sleep, '600']}
  - {name: chatty, command: [/usr/bin/seq, '2000000']}
  - {name: tick, schedule: '@every 2s', command: [/bin/true]}
  - name: count
    resumable: true
    command: [/bin/sh, -c, 'cd $JOB_PROGRESS_DIR; echo . >>dots; echo token $JOB_FENCING_TOKEN, dots $(wc -l <dots); exec sleep 600']
`

const greetToken = "a token of an application"

// Each part of TestJobs starts where the last one ended.
func TestJobs(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "job", "127.66.19.11", 3, "--runners", "1")
	w := withJobs{g, valueOf(jobload.New(filepath.Join(scratch, "journals"), rig.ConnectToPrimary(g.nodes)))(t)}
	defer w.load.Close()
	expect(t, g.command(t, "node2", "jobs", "list"), 1, "declares no jobs")
	for _, n := range g.nodes {
		file := config.Paths(n.Root).Config
		text := string(valueOf(os.ReadFile(file))(t)) + jobload.Declarations(w.load.Journals) + moreJobs
		if err := errors.Join(os.WriteFile(file, []byte(text), 0o644), os.WriteFile(filepath.Dir(file)+"/greet.token", []byte(greetToken), 0o600)); err != nil {
			t.Fatal(err)
		}
		g.mustDev(t, "kill", n.Name, "job-runner")
	}
	for _, part := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"commands", w.commands}, {"applications", w.applications}, {"a runner cannot enqueue", w.fromRunner}, {"faults", w.faults},
	} {
		if !t.Run(part.name, part.run) {
			return
		}
	}
}

func (w withJobs) history(t *testing.T, node string, args ...string) (all []jobs.Job) {
	t.Helper()
	if err := json.Unmarshal([]byte(w.must(t, node, append([]string{"jobs", "history", "--json"}, args...)...).out), &all); err != nil {
		t.Fatal(err)
	}
	return all
}

// waitLogs waits until a job's output or state has the words. It asks on a node that does not run
// it.
func (w withJobs) waitLogs(t *testing.T, node, id string, words ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("job %s says %q", id, words), func() error {
		if r := w.command(t, node, "jobs", "logs", id); !containsAll(r.out+r.err, words...) {
			return errors.New(r.String())
		}
		return nil
	})
}

func (w withJobs) enqueue(t *testing.T, node string, args ...string) (id string) {
	t.Helper()
	return strings.TrimSpace(w.must(t, node, append([]string{"jobs", "run"}, args...)...).out)
}

func (w withJobs) commands(t *testing.T) {
	run := func(args ...string) result { return w.command(t, "node2", append([]string{"jobs", "run"}, args...)...) }
	expect(t, run("greet", "who=world", "--wait"), 0, "hello world good\nattempt 1\n")
	expect(t, run("greet", "--wait", "who=you", "mood=bad"), 1, "attempt 2", "(greet) has failed on node1: exit status 1")
	expect(t, run("greet"), 2, "needs the parameter who")
	expect(t, run("greet", "who=$(id)"), 2, "must match")
	expect(t, run("greet", "who=x", "path=/tmp"), 2, "has no parameter")
	expect(t, run("other"), 2, "declares no job")
	expect(t, run("slow", "--wait"), 1, "its timeout of 200ms has passed")
	if r := run("chatty", "--wait"); !strings.HasSuffix(r.out, "\n1999999\n2000000\n") || !strings.Contains(r.err, "were not kept") {
		t.Errorf("the output of a chatty job has %d bytes, and lacks its end: %s", len(r.out), r.err)
	}

	first, second := w.enqueue(t, "node2", "here", "--key", "a"), w.enqueue(t, "node2", "here")
	if again := w.enqueue(t, "node3", "here", "--key", "a"); again != first {
		t.Errorf("the same key gave the jobs %s and %s", first, again)
	}
	w.waitLogs(t, "runner1", first, "begun", "is running on node1")
	w.waitLogs(t, "runner1", second, "is waiting")
	eventually(t, "the metrics count the jobs", func() error {
		_, text := w.post(t, http.MethodGet, "http://"+w.node(t, "node1").Address+":8008/metrics", "", "")
		if !regexp.MustCompile(`(?s)jobs_failed\S*"slow"\S* 1.*jobs_running\S*"here"\S* 1.*jobs_waiting\S*"here"\S* 1`).MatchString(text) {
			return errors.New(text)
		}
		return nil
	})
	expect(t, w.command(t, "node3", "jobs", "cancel", second), 0, "was canceled")
	expect(t, w.command(t, "node3", "jobs", "cancel", first), 0, "was canceled on node1")
	expect(t, w.command(t, "node3", "jobs", "cancel", "999999"), 1, "no such job")
	w.waitCheck(t, "node2", 1, "a job has failed: greet, slow")
	t.Log(w.must(t, "runner1", "jobs", "list").out, w.must(t, "runner1", "jobs", "history").out)

	w.must(t, "node1", "cluster", "maintenance", "on")
	held := w.enqueue(t, "node2", "greet", "who=later")
	time.Sleep(time.Second) // nothing may happen
	w.waitLogs(t, "node2", held, "is waiting")
	w.must(t, "node1", "cluster", "maintenance", "off")
	w.waitLogs(t, "node2", held, "has succeeded")
}

// post sends a request like curl --location-trusted.
func (w withJobs) post(t *testing.T, method, url, token, body string) (status int, text string) {
	t.Helper()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(valueOf(os.ReadFile(w.host(t, "node1").Certs.CAFile()))(t))
	authorize := func(r *http.Request, _ []*http.Request) error {
		r.Header.Set("Authorization", "Bearer "+token)
		return nil
	}
	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}, CheckRedirect: authorize}
	request := valueOf(http.NewRequestWithContext(limited(t), method, url, strings.NewReader(body)))(t)
	_ = authorize(request, nil)
	answer, err := client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	return answer.StatusCode, string(valueOf(io.ReadAll(answer.Body))(t))
}

func (w withJobs) applications(t *testing.T) {
	w.execute(t, "node1", "create role app login")
	app := valueOf(pgx.Connect(limited(t), strings.Replace(w.node(t, "node1").Postgres.DSN, "postgres@", "app@", 1)))(t)
	defer app.Close(limited(t))
	for statement, says := range map[string]string{
		`select understudy_jobs.enqueue('here')`:                          "not under sql_roles",
		`select understudy_jobs.enqueue('other')`:                         "declares no job",
		`select understudy_jobs.enqueue('greet')`:                         "needs {who}",
		`select understudy_jobs.enqueue('greet', '{"who": "a", "b": 1}')`: "takes the parameters",
		`select * from understudy_jobs.outputs`:                           "permission denied",
		`delete from understudy_jobs.river_job`:                           "permission denied",
	} {
		if _, err := app.Exec(limited(t), statement); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v, want %q", statement, err, says)
		}
	}
	valueOf(app.Exec(limited(t), `notify "understudy_jobs.river_control", '{"action": "pause", "queue": "*"}'`))(t) // must do nothing
	enqueue := func(who, end string) (id string) {
		valueOf(app.Exec(limited(t), "begin"))(t)
		if err := app.QueryRow(limited(t), `select understudy_jobs.enqueue('greet', jsonb_build_object('who', $1::text))::text`, who).Scan(&id); err != nil {
			t.Fatal(err)
		}
		valueOf(app.Exec(limited(t), end))(t)
		return id
	}
	undone := enqueue("nobody", "rollback")
	w.waitLogs(t, "node2", enqueue("sql", "commit"), "hello sql", "has succeeded")
	w.waitLogs(t, "node2", enqueue("; reboot", "commit"), "has failed", "must match")
	w.waitLogs(t, "node2", undone, "no such job")

	url := "https://" + w.node(t, "node1").Address + ":8009/api/v1/run/"
	for _, c := range []struct {
		path, token, body string
		status            int
	}{
		{"greet", "wrong", `{"who": "x"}`, 401}, {"here", greetToken, "", 401}, {"here", "", "", 401}, {"greet", greetToken, "", 400},
		{"greet", greetToken, `{"who": 1}`, 400}, {"..%2Fjobs%2Fenqueue", greetToken, `{"name": "here"}`, 401},
	} {
		if status, text := w.post(t, http.MethodPost, url+c.path, c.token, c.body); status != c.status {
			t.Errorf("%+v: %d %s", c, status, text)
		}
	}
	url = "https://" + w.node(t, "node2").Address + ":8009/api/v1/run/" // a standby redirects
	_, text := w.post(t, http.MethodPost, url+"greet", greetToken, `{"who": "http"}`)
	id := digits.FindString(text)
	w.waitLogs(t, "node2", id, "hello http", "has succeeded")
	if _, text := w.post(t, http.MethodGet, url+"greet/"+id, greetToken, ""); !strings.Contains(text, `"state":"succeeded"`) {
		t.Errorf("the application is told %s", text)
	}
}

func (w withJobs) fromRunner(t *testing.T) {
	peers, active := valueOf(w.host(t, "runner1").Peers())(t), w.host(t, "node1").Record.Node
	_, err1 := peers.Enqueue(limited(t), active, jobs.Request{Name: "here"})
	_, err2 := peers.Attempt(limited(t), active, jobs.Order{Name: "here", Token: 1, Start: &jobs.Start{}})
	for _, err := range []error{err1, err2, peers.CancelJob(limited(t), active, 1)} {
		if err == nil || !strings.Contains(err.Error(), "only a manager may do this") {
			t.Errorf("a runner gets %v", err)
		}
	}
}

// faults runs under a load of jobs, and watches three of them closely.
func (w withJobs) faults(t *testing.T) {
	loading, stop := context.WithCancel(t.Context())
	var client sync.WaitGroup
	defer client.Wait()
	defer stop()
	client.Go(func() { _ = w.load.Run(loading, 10_000, 10_000*50*time.Millisecond) }) // until stop
	here, there, count := w.enqueue(t, "node2", "here"), w.enqueue(t, "node2", "there"), w.enqueue(t, "node2", "count")
	w.waitLogs(t, "runner1", here, "begun")
	w.waitLogs(t, "node2", there, "begun", "on runner1")
	w.waitLogs(t, "runner1", count, "dots 1")

	w.must(t, "node2", "cluster", "set-active", "node2")
	w.waitLogs(t, "runner1", here, "has failed on node1")
	w.waitLogs(t, "runner1", count, "dots 2", "is running on node2")
	w.waitLogs(t, "node3", there, "is running on runner1") // a job on a runner does not notice

	before := w.waitHealthy(t, "node3", 4)
	here = w.enqueue(t, "node3", "here")
	w.waitLogs(t, "runner1", here, "begun")
	w.mustDev(t, "freeze", "node2")
	w.waitLogs(t, "node3", count, "dots 3")
	w.waitLogs(t, "node3", here, "has failed on node2: node2 does not answer")
	w.mustDev(t, "thaw", "node2")
	w.waitFailover(t, before)
	w.waitOutput(t, "events", "job "+here+" (here) has failed on node2")

	if r := w.must(t, "node3", "jobs", "logs", there); !strings.Contains(r.err, "is running") { // the failover took over 10 s
		there = w.enqueue(t, "node3", "there")
		w.waitLogs(t, "node3", there, "begun")
	}
	w.mustDev(t, "kill", "runner1")
	w.waitLogs(t, "node3", there, "has failed on runner1: runner1 does not answer")
	stop()
	client.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	result := valueOf(w.load.Check(ctx))(t)
	if t.Log(result); len(result.Problems) > 0 {
		t.Errorf("%q", result.Problems)
	}

	attempts := w.history(t, "node3", "--name", "count")[0].Attempts
	for i := 1; i < len(attempts); i++ {
		if attempts[i].Token <= attempts[i-1].Token {
			t.Errorf("the fencing tokens do not grow: %+v", attempts)
		}
	}
	ticks := w.history(t, "node3", "--name", "tick", "--limit", "1000")
	for i := 1; i < len(ticks); i++ {
		if gap := ticks[i].Created.Sub(ticks[i-1].Created); gap < 500*time.Millisecond {
			t.Errorf("the schedule has run twice within %s, at %s", gap, ticks[i].Created)
		}
	}
	if last := ticks[len(ticks)-1]; last.Created.Before(attempts[len(attempts)-1].Started) {
		t.Errorf("the schedule has ended at %s", last.Created)
	}
}

func (v *portClients) checkJobRunnerSocket(t *testing.T) {
	curl := []string{"--silent", "--show-error", "--unix-socket", filepath.Join(v.target.Root, v.port), "http://job-runner/"}
	expectAccepted(t, "root", exec.Command("curl", curl...).Run())
	if os.Geteuid() == 0 {
		expectRejected(t, "another user", asUser(t, nobody, append([]string{"curl"}, curl...)...), "exit status 7")
	}
}
