package chaos

import (
	"fmt"
	"slices"
)

// Contents is what one node holds after everything has been healed.
type Contents struct {
	Node      string
	Items     []int64          // of all lists, once for each row
	Registers map[string]int64 // by key
}

// Complete checks that a node holds each acknowledged item exactly once. It must hold no partial
// item, and none that was refused or never sent. Items that a split moved to an export may be
// missing.
func Complete(ops []Op, c Contents, exported map[int64]bool) []Violation {
	count := make(map[int64]int, len(c.Items))
	for _, item := range c.Items {
		count[item]++
	}
	var found []Violation
	bad := func(what string, o Op) {
		found = append(found, Violation{Kind: what, Message: fmt.Sprintf("item %d on %s", o.Arg, c.Node), History: []Op{o}})
	}
	sent := make(map[int64]bool)
	for _, o := range ops {
		if o.Action != Append {
			continue
		}
		sent[o.Arg] = true
		switch {
		case o.Outcome == OK && count[o.Arg] == 0 && !exported[o.Arg]:
			bad("acknowledged and lost", o)
		case o.Outcome == Fail && count[o.Arg] > 0:
			bad("refused but present", o)
		case count[o.Arg]%rowsPerItem != 0:
			bad("part of a transaction", o)
		case count[o.Arg] > rowsPerItem:
			bad("duplicated", o)
		}
	}
	var neverSent []int64
	for item := range count {
		if !sent[item] {
			neverSent = append(neverSent, item)
		}
	}
	if len(neverSent) > 0 {
		slices.Sort(neverSent)
		found = append(found, Violation{Kind: "never sent but present", Message: fmt.Sprintf("items %v on %s", neverSent, c.Node)})
	}
	return found
}

// Equal checks that all nodes hold the same items, and the same values in the given registers.
func Equal(all []Contents, keys []string) (found []Violation) {
	first := all[0]
	items := slices.Sorted(slices.Values(first.Items))
	for _, c := range all[1:] {
		differs := func(key string) bool { return c.Registers[key] != first.Registers[key] }
		if !slices.Equal(items, slices.Sorted(slices.Values(c.Items))) || slices.ContainsFunc(keys, differs) {
			found = append(found, Violation{Kind: "different rows", Message: first.Node + " and " + c.Node})
		}
	}
	return found
}
