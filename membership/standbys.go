package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/quorum"
)

// streamingTimeout limits the request for a standby's report. One that misses it does not stream.
const streamingTimeout = 3 * time.Second

// ReportFunc asks a member for its report.
type ReportFunc func(context.Context, cluster.Node) (cluster.Report, error)

// CheckStandbys returns an error if a new member would make commits wait for more standbys than
// stream now. It lets the second manager pass, because no standby can stream before that one.
func CheckStandbys(ctx context.Context, view cluster.View, kind cluster.Kind, report ReportFunc) error {
	managers := view.Managers()
	k := func(managers int) int { return quorum.Desired(view.SyncMode(), managers, nil).K }
	needed := k(len(managers) + 1)
	if !kind.HasDatabase() || len(managers) == 1 || needed == k(len(managers)) {
		return nil
	}
	streaming, missing := askStandbys(ctx, view, report)
	if len(streaming) >= needed {
		return nil
	}
	return fmt.Errorf("with sync_mode=strict, another manager would stop all commits: they would need %d standbys, "+
		"and these do not stream: %s. First wait until they stream, or remove those that are gone with "+
		"'understudy cluster nodes remove NAME'", needed, strings.Join(missing, ", "))
}

// checkStandbysWithout returns an error if the removal of a member would make commits wait for more
// standbys than stream then.
func checkStandbysWithout(ctx context.Context, view cluster.View, name string, report ReportFunc) error {
	working, missing := askStandbys(ctx, view, report)
	if active, ok := view.Active(); ok {
		working = append(working, active.Name)
	}
	if !quorum.RemovalStopsCommits(view, name, working) {
		return nil
	}
	return fmt.Errorf("with sync_mode=strict, that would stop all commits, because these standbys do not stream: %s. "+
		"First wait until they stream, or remove those that are gone; or add --force", strings.Join(missing, ", "))
}

// askStandbys returns the managers that stream and those that do not, without the elected node.
func askStandbys(ctx context.Context, view cluster.View, report ReportFunc) (streaming, missing []string) {
	ctx, cancel := context.WithTimeout(ctx, streamingTimeout)
	defer cancel()
	standbys := slices.DeleteFunc(view.Managers(), func(name string) bool { return name == view.Elected.Node })
	streams := make([]bool, len(standbys))
	var asking sync.WaitGroup
	for i, name := range standbys {
		asking.Go(func() {
			r, err := report(ctx, view.Nodes[name])
			streams[i] = err == nil && r.Streaming
		})
	}
	asking.Wait()
	for i, name := range standbys {
		if streams[i] {
			streaming = append(streaming, name)
		} else {
			missing = append(missing, name)
		}
	}
	return streaming, missing
}
