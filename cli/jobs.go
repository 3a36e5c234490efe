package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// queueTimeout is how long a command waits for an active node with an open queue.
	queueTimeout = 30 * time.Second
	followEvery  = 200 * time.Millisecond
)

func jobsCommand() *urfave.Command {
	return &urfave.Command{
		Name: "jobs", Usage: "run and watch the jobs that understudy.yaml declares",
		Subcommands: []*urfave.Command{
			{Name: "list", Usage: "list the declared jobs, with their schedules and counts",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(listJobs),
				UsageText: "understudy jobs list [--json]\n\nexample: understudy jobs list"},
			{Name: "run", Usage: "enqueue a job, and print its ID", ArgsUsage: "NAME [PARAMETER=VALUE...]", Action: runJob,
				Flags: []urfave.Flag{jsonFlag(), &urfave.BoolFlag{Name: "wait", Usage: "print the job's output instead, and fail if the job fails"},
					&urfave.StringFlag{Name: "key", Usage: "enqueue nothing if a job of this name has this `KEY` already"}},
				UsageText: "understudy jobs run NAME [--wait] [--key KEY] [PARAMETER=VALUE...]\n\n" +
					"example: understudy jobs run reminders --wait days=3"},
			{Name: "logs", Usage: "print the output of a job, wherever it runs", ArgsUsage: "ID", Action: onMember(showJobLogs, "ID"),
				Flags:     []urfave.Flag{&urfave.BoolFlag{Name: "follow", Aliases: []string{"f"}, Usage: "continue until the job has ended"}},
				UsageText: "understudy jobs logs ID [--follow]\n\nexample: understudy jobs logs 17 --follow"},
			{Name: "cancel", Usage: "stop a job, or remove it from the queue", ArgsUsage: "ID", Action: onManager(cancelJob, "ID"),
				UsageText: "understudy jobs cancel ID\n\nexample: understudy jobs cancel 17"},
			{Name: "history", Usage: "list the latest jobs", Action: onMember(showJobHistory),
				Flags: []urfave.Flag{jsonFlag(), &urfave.StringFlag{Name: "name", Usage: "only jobs of this `NAME`"},
					&urfave.StringFlag{Name: "state", Usage: "only jobs in this `STATE`: waiting, running, succeeded, failed or canceled"},
					&urfave.IntFlag{Name: "limit", Value: 20, Usage: "list at most `N` jobs"}},
				UsageText: "understudy jobs history [--name NAME] [--state STATE] [--limit N] [--json]\n\n" +
					"example: understudy jobs history --state failed"},
		},
	}
}

// askQueue asks the active node, and repeats the request through a failover.
func askQueue[In, Out any](ctx context.Context, m *member, ask func(context.Context, cluster.Node, In) (Out, error), in In) (out Out, err error) {
	temporary := func(err error) bool {
		known, ok := errors.AsType[*api.Error](err)
		return !ok || known.Status == http.StatusServiceUnavailable || known.Code == api.CodeNotActive
	}
	err = wait.RetryIf(ctx, followEvery, queueTimeout, temporary, func() error {
		ctx, cancel := context.WithTimeout(ctx, queueTimeout/3)
		defer cancel()
		n, _, err := m.activeNode(ctx)
		if err == nil {
			out, err = ask(ctx, n, in)
		}
		return err
	})
	if known, ok := errors.AsType[*api.Error](err); ok && known.Code == api.CodeBadRequest {
		err = usagef("%s", known.Message)
	}
	return out, err
}

func listJobs(c *urfave.Context, m *member, _ []string) error {
	all, err := askQueue(c.Context, m, func(ctx context.Context, n cluster.Node, _ any) ([]cluster.JobSummary, error) {
		return m.peers.JobSummaries(ctx, n)
	}, nil)
	if err != nil {
		return err
	}
	return show(c, all, func(w io.Writer) {
		var rows [][]string
		for _, s := range all {
			rows = append(rows, []string{s.Name, cmp.Or(s.Where, "not declared"), orDash(s.Schedule), formatTime(s.Next),
				strconv.Itoa(s.Running), strconv.Itoa(s.Waiting), strconv.Itoa(s.Failed), formatTime(s.LastSuccess)})
		}
		table(w, "NAME WHERE SCHEDULE NEXT RUNNING WAITING FAILED-24H LAST-SUCCESS", rows)
	})
}

func runJob(c *urfave.Context) error {
	args, err := parseArgs(c)
	if err != nil {
		return err
	}
	if len(args) == 0 {
		return usageWithHelp(c, "name a job")
	}
	// With a key, repeating the request adds no second job.
	request := jobs.Request{Name: args[0], Parameters: map[string]string{}, Key: cmp.Or(c.String("key"), rand.Text())}
	for _, arg := range args[1:] {
		name, value, ok := strings.Cut(arg, "=")
		if !ok {
			return usagef("%q is not of the form PARAMETER=VALUE", arg)
		}
		request.Parameters[name] = value
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	id, err := askQueue(c.Context, m, m.peers.Enqueue, request)
	if err != nil {
		return err
	}
	if !c.Bool("wait") {
		return show(c, api.JobStatus{ID: id}, func(w io.Writer) { fmt.Fprintln(w, id) })
	}
	fmt.Fprintf(c.App.ErrWriter, "Job %d is enqueued. It continues if you interrupt this command.\n", id)
	output := out(c)
	if c.Bool("json") {
		output = c.App.ErrWriter
	}
	job, err := m.printJobLog(c, id, output, true)
	if err == nil {
		err = show(c, job, func(io.Writer) {})
	}
	if err == nil && job.State != jobs.Succeeded {
		err = errors.New(describeJob(job))
	}
	return err
}

func jobID(text string) (int64, error) {
	id, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, usagef("%q is not the ID of a job; see 'understudy jobs history'", text)
	}
	return id, nil
}

func showJobLogs(c *urfave.Context, m *member, args []string) error {
	id, err := jobID(args[0])
	if err != nil {
		return err
	}
	job, err := m.printJobLog(c, id, out(c), c.Bool("follow"))
	if err == nil {
		fmt.Fprintf(c.App.ErrWriter, "-- %s\n", describeJob(job))
	}
	return err
}

// printJobLog writes a job's output to w, and remarks to standard error.
func (m *member) printJobLog(c *urfave.Context, id int64, w io.Writer, follow bool) (jobs.Job, error) {
	output := printableWriter(w) // a job must not send escape sequences to root's terminal
	defer output.Close()
	for at := (jobs.Cursor{ID: id}); ; {
		log, err := askQueue(c.Context, m, m.peers.JobLog, at)
		if err != nil || len(log.Chunks) == 0 && (!follow || log.Job.State.HasEnded()) {
			return log.Job, err
		}
		for _, chunk := range log.Chunks {
			if chunk.Token != at.Token {
				at.Offset = 0
				if i := slices.IndexFunc(log.Job.Attempts, func(a jobs.Attempt) bool { return a.Token == chunk.Token }); i > 0 {
					fmt.Fprintf(c.App.ErrWriter, "-- attempt %d, on %s\n", i+1, log.Job.Attempts[i].Node)
				}
			}
			if chunk.Offset > at.Offset {
				fmt.Fprintf(c.App.ErrWriter, "-- %s of output were not kept\n", cluster.FormatBytes(chunk.Offset-at.Offset))
			}
			if _, err := output.Write(chunk.Data); err != nil {
				return log.Job, err
			}
			at.Token, at.Offset = chunk.Token, chunk.End()
		}
		if len(log.Chunks) == 0 {
			if err := wait.Sleep(c.Context, followEvery); err != nil {
				return log.Job, err
			}
		}
	}
}

// describeJob says in one line how far a job has come.
func describeJob(j jobs.Job) string {
	verb := map[jobs.State]string{jobs.Succeeded: "has", jobs.Failed: "has", jobs.Canceled: "was"}[j.State]
	text := fmt.Sprintf("job %d (%s) %s %s", j.ID, j.Name, cmp.Or(verb, "is"), j.State)
	if n := len(j.Attempts); n > 0 && j.State != jobs.Waiting {
		text = strings.TrimSuffix(text+" on "+j.Attempts[n-1].Node+": "+j.Attempts[n-1].Detail, ": ")
	}
	return text
}

func cancelJob(c *urfave.Context, m *member, args []string) error {
	id, err := jobID(args[0])
	if err != nil {
		return err
	}
	if _, err := askQueue(c.Context, m, func(ctx context.Context, n cluster.Node, id int64) (any, error) {
		return nil, m.peers.CancelJob(ctx, n, id)
	}, id); err != nil {
		return err
	}
	var found []jobs.Job
	if err := newProgress(c).run("wait for the job to end", func() error {
		return wait.Until(c.Context, followEvery, func() (bool, error) {
			found, err = askQueue(c.Context, m, m.peers.JobHistory, jobs.Filter{ID: id})
			return len(found) == 1 && found[0].State.HasEnded(), err
		})
	}); err != nil {
		return err
	}
	if found[0].State != jobs.Canceled {
		return fmt.Errorf("the job ended before it could be canceled: %s", describeJob(found[0]))
	}
	fmt.Fprintln(out(c), describeJob(found[0]))
	return m.recordEvent(c.Context, cluster.EventJob, fmt.Sprintf("job %d (%s) was canceled", id, found[0].Name), nil)
}

func showJobHistory(c *urfave.Context, m *member, _ []string) error {
	filter := jobs.Filter{Name: c.String("name"), State: jobs.State(c.String("state")), Limit: c.Int("limit")}
	if s := filter.State; s != "" && s != jobs.Waiting && s != jobs.Running && !s.HasEnded() {
		return usagef("--state: %q is not waiting, running, succeeded, failed or canceled", s)
	}
	all, err := askQueue(c.Context, m, m.peers.JobHistory, filter)
	if err != nil {
		return err
	}
	slices.Reverse(all)
	return show(c, all, func(w io.Writer) {
		var rows [][]string
		for _, j := range all {
			var last jobs.Attempt
			var took time.Duration
			for _, last = range j.Attempts {
				took += cmp.Or(last.Ended, j.Ended, time.Now()).Sub(last.Started)
			}
			words := []string{j.Name}
			for _, name := range slices.Sorted(maps.Keys(j.Parameters)) {
				words = append(words, fmt.Sprintf("%s=%.30s", name, cluster.OneLine(j.Parameters[name])))
			}
			rows = append(rows, []string{strconv.FormatInt(j.ID, 10), strings.Join(words, " "), string(j.State), formatTime(j.Created),
				took.Round(100 * time.Millisecond).String(), strconv.Itoa(len(j.Attempts)), orDash(last.Node), last.Detail})
		}
		table(w, "ID JOB STATE ENQUEUED RAN ATTEMPTS NODE DETAIL", rows)
	})
}
