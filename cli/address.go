package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// address returns the state of the cluster's address, or nil if it has none.
func (o overview) address() *cluster.AddressStatus {
	reports := map[string]cluster.AddressReport{}
	for _, r := range o.rows {
		if r.Kind == cluster.Manager && r.State != "offline" {
			reports[r.Name] = r.Address
		}
	}
	return cluster.SumUpAddress(reports, o.view.Leader.Node)
}

func printAddress(w io.Writer, a *cluster.AddressStatus) {
	if a == nil {
		return
	}
	fmt.Fprintf(w, "address   %s, held by %s\n", a.Address, cmp.Or(strings.Join(a.HeldBy, " and "), "NO NODE"))
	for _, p := range a.Problems {
		fmt.Fprintf(w, "          PROBLEM on %s\n", p)
	}
}
