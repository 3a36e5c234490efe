package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/quorum"
	"github.com/understudy-ha/understudy/membership"
)

// A default deadline would end the clone of every large database.
func TestJoinHasADeadlineOnlyOnRequest(t *testing.T) {
	for want, args := range map[bool][]string{false: {"join"}, true: {"join", "--timeout", "1h"}} {
		app := urfave.App{Flags: joinCommand().Flags, Action: func(c *urfave.Context) error {
			var r membership.Request
			ctx, cancel := withJoinTimeout(c, &r)
			defer cancel()
			if _, got := ctx.Deadline(); got != want || (r.StepTimeout == 0) != want {
				t.Errorf("%v: has a deadline: %v; each step has %s", args, got, r.StepTimeout)
			}
			return nil
		}}
		if err := app.Run(args); err != nil {
			t.Error(err)
		}
	}
}

// Every user of a host can read command lines, so the token must not have to be on one.
func TestJoinTokenStaysOffTheCommandLine(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("from-file"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		flags []string
		want  string // empty: a usage error
	}{
		{[]string{"--token-file", "-"}, "from-input"},
		{[]string{"--token-file", file}, "from-file"},
		{[]string{"--token", "from-flag"}, "from-flag"},
		{[]string{"--token", "from-flag", "--token-file", file}, ""},
		{[]string{"--token-file", file + ".missing"}, ""},
		{nil, ""},
	} {
		var got string
		app := &urfave.App{Flags: joinCommand().Flags, Reader: strings.NewReader("from-input\nmore\n")}
		app.Action = func(c *urfave.Context) (err error) {
			got, err = joinToken(c)
			return err
		}
		err := app.Run(append([]string{"join"}, c.flags...))
		if got != c.want || (c.want == "") != (ExitCode(err) == exitUsage) {
			t.Errorf("%v: got %q, %v", c.flags, got, err)
		}
	}
}

// The warning must come exactly when the quorum needs more standbys than exist before the join.
func TestTokenWarnsOfAJoinThatStopsCommits(t *testing.T) {
	for _, mode := range []cluster.SyncMode{cluster.Strict, cluster.Available, cluster.Async} {
		view := cluster.View{Info: &cluster.Info{Options: cluster.Options{"sync_mode": string(mode)}}, Nodes: map[string]cluster.Node{}}
		var standbys []string
		for managers := 1; managers <= 5; managers++ {
			name := fmt.Sprint("n", managers)
			view.Nodes[name] = cluster.Node{Name: name, Kind: cluster.Manager}
			stops := quorum.Desired(mode, managers+1, standbys).K > len(standbys)
			if got := joinWarning(view, cluster.Manager); (got != "") != stops {
				t.Errorf("%s with %d managers: the warning is %q", mode, managers, got)
			}
			if got := joinWarning(view, cluster.Witness); got != "" {
				t.Errorf("%s with %d managers: the warning for a witness is %q", mode, managers, got)
			}
			standbys = append(standbys, name)
		}
	}
}
