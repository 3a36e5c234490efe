package jobrunner

import (
	"bytes"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The owner of the application's tables cannot write to the queue's tables. A job must not cost the
// rows of its transaction, nor vanish without a word.
func TestOwnerRunsTheScriptOfAnExportWithJobs(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.240", "true", false)
	n.newTerm(t.Context(), t)
	execute(t, n.db, `create role app login; create table orders (id int); alter table orders owner to app;
		alter role app set client_min_messages = error;
		insert into understudy_jobs.declarations values ('mail', '{app}', '{to}', '{}', '', now())`)

	const parameters = `{"to": "é $$ ' \" \\"}`
	var changes, script bytes.Buffer
	for i, job := range [][2]string{{"mail", `{"to": "unwanted"}`}, {"mail", parameters}, {"import", "{}"}} { // app may not enqueue import
		c := divergence.Change{N: 2*i + 1, XID: uint32(i), Database: "postgres", Op: divergence.Insert,
			Schema: "public", Table: "orders", New: []divergence.Column{{Name: "id", Value: new("1")}}}
		must(t, json.NewEncoder(&changes).Encode(c))
		c.N, c.Schema, c.Table = c.N+1, divergence.JobTable[0], divergence.JobTable[1]
		c.New = append(c.New, divergence.Column{Name: "args", Value: &job[1]}, divergence.Column{Name: "queue", Value: &job[0]})
		must(t, json.NewEncoder(&changes).Encode(c))
	}
	ids := divergence.Sequence{Database: "postgres", Schema: divergence.JobsSchema, Name: "river_job_id_seq", Last: 2, Called: true}
	must(t, divergence.WriteSQL(&script, divergence.Summary{Sequences: []divergence.Sequence{ids}}, &changes))

	psql := exec.CommandContext(t.Context(), filepath.Join(pgtest.BinDir, "psql"), "-Xq", "--set=ON_ERROR_STOP=1", n.db.DSN()+" user=app")
	// An operator deletes a job's line. An open quote would turn later values into commands.
	psql.Stdin = bytes.NewReader(regexp.MustCompile(`.*unwanted.*`).ReplaceAll(script.Bytes(), nil))
	out, err := psql.CombinedOutput()
	if err != nil || strings.Count(string(out), "WARNING") != 1 || !strings.Contains(string(out), "the job import with {} is not enqueued") {
		t.Fatalf("psql: %v: %s; want only a warning about the job import", err, out)
	}
	execute(t, n.db, `do $do$ begin assert (select count(*) = 3 from orders), 'rows';
		assert (select array_agg(name || parameters::text) = array[$j$mail`+parameters+`$j$] from understudy_jobs.jobs), 'jobs'; end $do$`)
}
