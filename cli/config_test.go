package cli

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// During an outage, the status must not suggest that understudy.yaml is wrong.
func TestConfigRowsWithoutAnActiveNode(t *testing.T) {
	n := nodeRow{State: "standby"}
	n.Name, n.Kind = "beta", cluster.Manager
	own := []cluster.ConfigStatus{{Path: "/etc/app"}, {Path: "/etc/other", Problem: "no space left"}}
	rows := configRowsOf(n, own, cluster.Report{})
	if rows[0].Current || !strings.Contains(rows[0].Reason, "no active node answers") || rows[1].Reason != "no space left" {
		t.Errorf("without an active node: %+v", rows)
	}
	if rows = configRowsOf(n, own, cluster.Report{State: cluster.Active}); !strings.Contains(rows[0].Reason, "lists this path") {
		t.Errorf("with an active node that lacks the path: %+v", rows)
	}
}
