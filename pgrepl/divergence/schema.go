package divergence

import (
	"fmt"
	"regexp"
	"slices"
)

// temporaryObject matches an entry of Schema.Objects that is, or lies in, a temporary schema.
var temporaryObject = regexp.MustCompile(` pg_(toast_)?temp_[0-9]+(\.|$)`)

// tableCatalogs are the system tables that the creation or the removal of a temporary table writes.
var tableCatalogs = []string{"pg_attrdef", "pg_attribute", "pg_class", "pg_constraint", "pg_depend",
	"pg_index", "pg_namespace", "pg_sequence", "pg_shdepend", "pg_type"}

// isLasting reports whether the transaction changed more than temporary tables. Objects lacks what
// was dropped or changed again later, so the system tables decide too. They cannot tell a dropped
// table from a temporary one.
func (s Schema) isLasting() bool {
	usual := []string{"pg_class", "pg_shdepend"} // for a truncate, and for the owner
	if slices.Contains(s.Catalogs, "pg_type") {  // each table has a row type
		usual = tableCatalogs
	}
	return slices.ContainsFunc(s.Objects, func(o string) bool { return !temporaryObject.MatchString(o) }) ||
		slices.ContainsFunc(s.Catalogs, func(c string) bool { return !slices.Contains(usual, c) })
}

// partialTransactions returns the transactions of which the export can hold only a part, because
// they also changed the schema or large objects.
func (s Summary) partialTransactions() map[uint32]bool {
	partial := map[uint32]bool{}
	for _, change := range s.Schema {
		if change.isLasting() {
			partial[change.XID] = true
		}
	}
	return partial
}

// NeedsReview reports whether the cluster may lack something that an operator wants back.
func (s Summary) NeedsReview() bool {
	return s.Changes > 0 || !s.Complete || slices.ContainsFunc(s.Schema, Schema.isLasting)
}

// Announcement says in one line what the export holds.
func (s Summary) Announcement() string {
	what := "found no rows to export"
	switch {
	case !s.Complete:
		what = "could not export all the writes that only it had, and keeps them in a data directory"
	case s.Changes > 0:
		what = "saved the writes that only it had"
	case s.NeedsReview():
		what = "found only changes of the schema, which it lists but cannot export"
	}
	return fmt.Sprintf("%s %s: 'understudy divergence show %s'", s.Node, what, s.ID)
}
