package helper_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A power cut can leave our pg_hba.conf empty, and an operator may find it with SHOW hba_file.
// PostgreSQL keeps its rules until its next start, which then fails.
func TestStartRepairsOurRules(t *testing.T) {
	a := newRig(t, pgtest.NewCA(t), "node-a", "127.10.7.21")
	a.boot(t)
	must(t, a.AllowClients(t.Context(), true))
	file := filepath.Join(filepath.Dir(a.ConfigFile), "understudy/pg_hba.conf")
	allowed, err := os.ReadFile(file)
	must(t, err)
	a.Stop(t)
	must(t, os.WriteFile(file, append(allowed, "a typo\n"...), 0o640))
	must(t, a.PrepareStart(t.Context()))
	if now, err := os.ReadFile(file); err != nil || string(now) != string(allowed) {
		t.Errorf("after an edit: %v\n%s", err, now)
	}
	must(t, os.WriteFile(file, nil, 0o640))
	must(t, a.PrepareStart(t.Context()))
	a.Start(t)
}
