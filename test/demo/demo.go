// Package demo shows a cluster through two failures and one hand-over, while a writer inserts rows
// and the example application holds a note with an attachment.
package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/rig"
)

// Options configure the demo.
type Options struct {
	Dir          string
	FirstAddress string
	Bin          string // folder of our binaries; empty: this executable's folder
	Witness      bool   // two managers and a witness, instead of three managers
	Keep         bool   // leave the cluster up
	Out          io.Writer
}

const (
	recoverTimeout = 45 * time.Second // until the cluster is healthy after a fault
	filesTimeout   = 20 * time.Second // until an attachment is on every node
	steadyPeriod   = time.Second      // how long to write between faults
	witnessDown    = 5 * time.Second  // longer than a lease
	retryEvery     = 50 * time.Millisecond
)

// ErrLost means that acknowledged data is missing after the demo.
var ErrLost = errors.New("acknowledged data is lost")

// demo is one run of the demo.
type demo struct {
	Options
	style style
	began time.Time
	rig   *rig.Rig
	notes *notes

	writer     *probe.Writer
	status     rig.Status
	injections []injection
	noteID     int64
}

// injection is one injected fault.
type injection struct {
	title     string
	active    string // the active node at that time
	epoch     cluster.Epoch
	at        time.Time // just before the injection
	restarted time.Time // when the node was started again; zero if it was not down
	end       time.Time // when the next fault began

	keepsActive bool // no failover is expected
}

// Run creates a cluster, runs the demo, and takes the cluster down, even if ctx ends. The error
// wraps ErrLost, or describes what did not recover.
func Run(ctx context.Context, o Options) (err error) {
	s := &demo{Options: o, style: styleFor(o.Out), began: time.Now(), notes: newNotes()}
	s.printf("creating a cluster of three nodes in %s", o.Dir)
	s.rig, err = rig.Up(ctx, dev.UpOptions{Dir: o.Dir, FirstAddress: o.FirstAddress, Bin: o.Bin, Witness: o.Witness, Progress: &progressFilter{to: o.Out}})
	if err != nil {
		return err
	}
	defer func() {
		if o.Keep {
			fmt.Fprintf(o.Out, "The cluster is left up in %s; 'understudy dev down --dir %s' takes it down.\n", o.Dir, o.Dir)
			return
		}
		s.printf("taking the cluster down")
		err = errors.Join(err, s.rig.Down(ctx))
	}()
	if err := s.prepare(ctx); err != nil {
		return err
	}
	return s.runFaults(ctx)
}

func (s *demo) printf(format string, args ...any) {
	fmt.Fprintf(s.Out, "%s %s\n", s.style.dim(fmt.Sprintf("[%5.1fs]", time.Since(s.began).Seconds())), fmt.Sprintf(format, args...))
}

// progressFilter forwards the progress of dev up, without the output of each node's commands.
type progressFilter struct{ to io.Writer }

func (s *progressFilter) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte(" | ")) {
		return len(line), nil
	}
	return s.to.Write(line)
}

const noteText = "Remember the milk."

// attachment is the content of the note's file.
var attachment = bytes.Repeat([]byte("one litre, semi-skimmed\n"), 16<<10)

// prepare waits until the cluster is healthy and then writes a note.
func (s *demo) prepare(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	var err error
	if s.status, err = s.rig.WaitHealthy(ctx, 0); err != nil {
		return err
	}
	others := strings.Join(s.status.Standbys(), " and ") + " are its standbys"
	if s.Witness {
		others = s.status.Standbys()[0] + " is its standby, the witness only votes"
	}
	s.printf("%s is active, %s, all healthy", s.status.Active, others)
	active, _ := s.rig.Node(s.status.Active)
	err = wait.Retry(ctx, retryEvery, func() (err error) {
		s.noteID, err = s.notes.add(ctx, active.NotesURL, noteText, "shopping.txt", attachment)
		return err
	})
	if err != nil {
		return errors.Join(ctx.Err(), err)
	}
	sent := time.Now()
	if err := s.checkNote(ctx, s.status.Standbys()); err != nil {
		return err
	}
	s.printf("a note with an attachment of %d kB, written on %s, could be read on the standbys %s later",
		len(attachment)>>10, active.Name, rig.Millis(time.Since(sent)))
	return nil
}

// checkNote waits until the note and its attachment are intact on the given nodes.
func (s *demo) checkNote(ctx context.Context, nodes []string) error {
	ctx, cancel := context.WithTimeout(ctx, filesTimeout)
	defer cancel()
	for _, name := range nodes {
		n, _ := s.rig.Node(name)
		err := wait.Retry(ctx, retryEvery, func() error { return s.notes.check(ctx, n.NotesURL, s.noteID, noteText, attachment) })
		if err != nil {
			return fmt.Errorf("the note on %s: %w: %w", name, ctx.Err(), err)
		}
	}
	return nil
}

// runFaults injects the faults under a writer. It prints the results even if the cluster did not
// recover.
func (s *demo) runFaults(ctx context.Context) error {
	var err error
	if s.writer, err = probe.Open(ctx, probe.Options{Targets: s.rig.Targets(), Name: "demo"}); err != nil {
		return err
	}
	writing, stop := context.WithCancel(ctx)
	defer stop()
	wrote := make(chan error, 1)
	go func() { wrote <- s.writer.Run(writing) }()
	s.printf("a client starts to write one row every 5 ms, to whichever node accepts writes")

	faultErr := s.faults(ctx)
	if faultErr == nil {
		faultErr = wait.Sleep(ctx, steadyPeriod)
	}
	stop()
	faultErr = errors.Join(faultErr, <-wrote)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return errors.Join(faultErr, s.report(ctx))
}

func (s *demo) faults(ctx context.Context) error {
	faults := []func(context.Context) error{s.killPostgres, s.killNode, s.handOver}
	if s.Witness {
		faults = append(faults, s.killWitness)
	}
	for _, fault := range faults {
		if err := wait.Sleep(ctx, steadyPeriod); err != nil {
			return err
		}
		if err := fault(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (s *demo) killPostgres(ctx context.Context) error {
	active := s.status.Active
	return s.inject(ctx, "kill -9 of PostgreSQL on "+active, func(ctx context.Context, _ *injection) error {
		return dev.Kill(ctx, s.Dir, active, "postgres")
	})
}

// killNode kills the active node, and restarts it once another node has taken over.
func (s *demo) killNode(ctx context.Context) error {
	active := s.status.Active
	return s.inject(ctx, "power cut on "+active, func(ctx context.Context, f *injection) error {
		if err := dev.Kill(ctx, s.Dir, active, dev.All); err != nil {
			return err
		}
		for s.writer.Last().Node == active || s.writer.Last().At.Before(f.at) {
			if err := wait.Sleep(ctx, 10*time.Millisecond); err != nil {
				return fmt.Errorf("no other node accepts writes: %w", err)
			}
		}
		f.restarted = time.Now()
		return dev.Start(ctx, s.Dir, active)
	})
}

// killWitness kills the witness, and restarts it later. The active node stays.
func (s *demo) killWitness(ctx context.Context) error {
	return s.inject(ctx, "power cut on the witness", func(ctx context.Context, f *injection) error {
		f.keepsActive = true
		if err := dev.Kill(ctx, s.Dir, "witness", dev.All); err != nil {
			return err
		}
		if err := wait.Sleep(ctx, witnessDown); err != nil {
			return err
		}
		return dev.Start(ctx, s.Dir, "witness")
	})
}

func (s *demo) handOver(ctx context.Context) error {
	active, target := s.status.Active, s.status.Standbys()[0]
	return s.inject(ctx, "set-active "+target, func(ctx context.Context, _ *injection) error {
		return s.rig.SetActive(ctx, active, target)
	})
}

// inject injects a fault and waits until the cluster is healthy.
func (s *demo) inject(ctx context.Context, title string, do func(context.Context, *injection) error) error {
	ctx, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	s.printf("%s", s.style.bold(title))
	if n := len(s.injections); n > 0 {
		s.injections[n-1].end = time.Now()
	}
	s.injections = append(s.injections, injection{title: title, at: time.Now(), active: s.status.Active, epoch: s.status.Epoch})
	a := &s.injections[len(s.injections)-1]
	before := s.status.Epoch
	if err := do(ctx, a); err != nil {
		return fmt.Errorf("%s: %w", title, err)
	}
	if a.keepsActive {
		before = 0
	}
	status, err := s.rig.WaitHealthy(ctx, before)
	if err != nil {
		return fmt.Errorf("after %s: %w", title, err)
	}
	s.status = status
	s.printf("%s is active, epoch %d; every node is healthy again after %s", s.style.good(status.Active), status.Epoch, rig.Millis(time.Since(a.at)))
	return nil
}

// report prints each failover, verifies the rows and the note on every node, and prints a summary.
func (s *demo) report(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	now, j := time.Now(), s.writer.Journal()
	// After a failed recovery, another node may be active now.
	if status, err := s.rig.Status(ctx); err == nil && status.Active != "" {
		s.status = status
	}
	result := summary{journal: j, took: now.Sub(s.began)}
	changes, err := s.rig.ChangesAfter(ctx, 0, s.began)
	for i, f := range s.injections {
		if f.end.IsZero() {
			f.end = now
		}
		gap := j.Longest(f.at, f.end)
		result.longest = max(result.longest, gap.Length())
		fmt.Fprintf(s.Out, "\n%s\n\n%s", s.style.bold(fmt.Sprintf("%d  %s", i+1, f.title)), f.explain(changes, gap))
	}
	active, others := s.rig.SplitTargets(s.status.Active)
	found, verifyErr := probe.Verify(ctx, j, active, others...)
	result.found, result.noteErr = found, s.checkNote(ctx, append([]string{s.status.Active}, s.status.Standbys()...))
	result.print(s.Out, s.style)
	return errors.Join(err, verifyErr, result.verdict(len(s.rig.Targets())))
}

// explain describes the changes of the active node that followed the fault. More than one means an
// unexpected election. gap is the outage that the client saw.
func (f injection) explain(changes []history.Change, gap probe.Gap) string {
	changes = slices.DeleteFunc(slices.Clone(changes), func(c history.Change) bool {
		return c.Epoch <= f.epoch || len(c.Steps) > 0 && c.Steps[0].At.After(f.end)
	})
	if len(changes) == 0 {
		return "The active node has not changed.\n"
	}
	first := changes[0].WithStep("fault", f.active, f.at)
	if !f.restarted.IsZero() {
		first = first.WithStep("restarted", f.active, f.restarted)
	}
	client := "still without an acknowledged write after " + rig.Millis(gap.Length())
	if gap.After != "" {
		first = first.WithStep("first write", gap.After, gap.To)
		client = rig.Millis(gap.Length()) + " without an acknowledged write"
	}
	report := first.Report(time.Local)
	report.Outcome = append(report.Outcome, history.Fact{Label: "client", Text: client})
	text := report.String()
	for _, c := range changes[1:] {
		text += "\nAn unexpected election followed: " + c.Report(time.Local).String()
	}
	return text
}
