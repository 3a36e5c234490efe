package chaos

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/test/jobload"
	"github.com/understudy-ha/understudy/test/rig"
)

// startJobs starts the client of the job queue, if the run has one. The result waits for the client
// and its jobs, and checks them.
func (r *run) startJobs(ctx context.Context) (check func() error, err error) {
	if r.Jobs == 0 {
		return func() error { return nil }, nil
	}
	load, err := jobload.New(filepath.Clean(r.Rig.Dir)+"-journals", rig.ConnectToPrimary(r.Rig.Nodes))
	if err == nil {
		err = r.DeclareJobs(ctx, jobload.Declarations(load.Journals))
	}
	if err == nil && r.have.root { // a power cut must not undo that
		err = r.OnAll(func(n dev.NodeInfo) error { return disksOf(n.Root).sync() })
	}
	if err != nil {
		return nil, err
	}
	enqueued := make(chan error, 1)
	go func() { enqueued <- load.Run(ctx, r.Jobs, r.For) }()
	return func() error {
		defer load.Close()
		if err := <-enqueued; err != nil {
			return fmt.Errorf("enqueue jobs: %w", err)
		}
		ctx, cancel := context.WithTimeout(ctx, 2*recoverTimeout)
		defer cancel()
		result, err := load.Check(ctx)
		for _, problem := range result.Problems {
			r.addViolations(len(r.report.Rounds), Violation{Kind: "jobs", Message: problem})
		}
		if err == nil && len(result.Problems) == 0 {
			err = os.RemoveAll(load.Journals)
		}
		r.report.Jobs = &result
		r.printf("jobs: %s", result)
		return err
	}, nil
}
