package backup

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// PostgreSQL starts without the locale of a database, but refuses every session in that database.
func TestRestoreNamesAMissingLocale(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.71"), t.Context()
	n.backUpTable(t)
	n.execute(t, "update pg_database set datctype = 'xx_XX.UTF-8' where datname = 'template1'")
	onlyAnother := time.Now()
	n.execute(t, "update pg_database set datcollate = 'yy_YY.UTF-8' where datname = 'postgres'")
	n.archiveAll(t)
	restore := func(at time.Time) (pgrepl.Recovered, error) {
		point, err := n.repo.Find(ctx, at, nil)
		must(t, err)
		scratch, got, err := point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
		if err == nil {
			scratch.Close()
		}
		return got, err
	}

	if got, err := restore(onlyAnother); err != nil || !slices.Equal(got.MissingLocales, []string{"xx_XX.UTF-8"}) {
		t.Errorf("another database: got the missing locales %q (%v)", got.MissingLocales, err)
	}
	if _, err := restore(time.Now()); err == nil || !strings.Contains(err.Error(), "yy_YY.UTF-8") || !strings.Contains(err.Error(), "install the missing locale") {
		t.Errorf("the database postgres: got %v, want the server's detail and hint", err)
	}
}
