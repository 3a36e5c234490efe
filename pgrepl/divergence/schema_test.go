package divergence

import (
	"strings"
	"testing"
)

func TestAnExportSaysWhatItHolds(t *testing.T) {
	role := []Schema{{Catalogs: []string{"pg_authid"}}}
	temporary := []Schema{{Catalogs: []string{"pg_class", "pg_type"}, Objects: []string{"table pg_temp_3.t"}}}
	for name, c := range map[string]struct {
		s      Summary
		says   string
		review bool
	}{
		"rows":              {Summary{Complete: true, Changes: 1}, "saved the writes", true},
		"no transaction":    {Summary{Complete: true}, "found no rows", false},
		"a temporary table": {Summary{Complete: true, Schema: temporary}, "found no rows", false},
		"a new password":    {Summary{Complete: true, Schema: role}, "only changes of the schema", true},
		"set aside":         {Summary{}, "could not export all", true},
	} {
		if got := c.s.Announcement(); !strings.Contains(got, c.says) || c.s.NeedsReview() != c.review {
			t.Errorf("%s: got %q and %v, want %q and %v", name, got, c.s.NeedsReview(), c.says, c.review)
		}
	}
}
