package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

// exitUnknown is Nagios's exit code for a check that could not be made.
const exitUnknown = 3

func checkCommand() *urfave.Command {
	return &urfave.Command{
		Name: "check", Usage: "report the cluster's health in one line, for Nagios, Icinga or cron; exit code 0 OK, 1 warning, 2 critical, 3 unknown",
		UsageText: "understudy cluster check [--json]\n\nexample: understudy cluster check",
		Flags:     []urfave.Flag{jsonFlag(), timeoutFlag(9 * time.Second)},
		Action:    checkCluster,
	}
}

// checkResult is what cluster check shows.
type checkResult struct {
	Status  string         `json:"status"`
	Summary string         `json:"summary"`
	Alarms  []health.Alarm `json:"alarms"`

	figures string // Nagios's performance data
	code    int
}

func checkCluster(c *urfave.Context) error {
	ctx, cancel := withTimeout(c)
	defer cancel()
	s, err := takeSnapshot(ctx, c)
	r := checkResult{Status: "UNKNOWN", Summary: cluster.OneLine(fmt.Sprint(err)), code: exitUnknown}
	if err == nil {
		r = judge(s)
	}
	if err := show(c, r, func(w io.Writer) {
		fmt.Fprintf(w, "UNDERSTUDY %s: %s%s\n", r.Status, strings.ReplaceAll(r.Summary, "|", "/"), r.figures)
	}); err != nil {
		return err
	}
	return silentExit(r.code)
}

func takeSnapshot(ctx context.Context, c *urfave.Context) (health.Snapshot, error) {
	if _, err := exactArgs(c); err != nil {
		return health.Snapshot{}, err
	}
	m, err := openMember(c)
	if err != nil {
		return health.Snapshot{}, err
	}
	defer m.close()
	o, err := m.overviewForAlarms(ctx)
	return o.snapshot, err
}

func judge(s health.Snapshot) checkResult {
	alarms := health.Alarms(s)
	code := health.Worst(alarms).Rank()
	r := checkResult{Status: []string{"OK", "WARNING", "CRITICAL"}[code], Alarms: append([]health.Alarm{}, alarms...), code: code}
	var texts []string
	for _, a := range alarms {
		texts = append(texts, a.Text)
	}
	r.Summary = cmp.Or(strings.Join(texts, "; "), s.Active()+" is active; "+s.Safety())
	r.figures = fmt.Sprintf(" | standbys=%d commit_copies=%d alarms=%d", len(s.Standbys()), s.Copies(), len(alarms))
	return r
}

// silentExit returns an error with an exit code and no message, or nil for 0.
func silentExit(code int) error {
	if code == 0 {
		return nil
	}
	return urfave.Exit("", code)
}
