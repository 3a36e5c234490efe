package versions

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestIDs(t *testing.T) {
	at := time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC)
	for _, name := range []string{"x", "d/x~y", "d/" + strings.Repeat("long", 60) + ".pdf"} {
		if v, ok := parse(id(Local, name, at)); !ok || v.Name != name || !v.Kept.Equal(at) || len(filepath.Base(v.ID)) > 255 {
			t.Errorf("%q is read back as %+v", name, v)
		}
	}
	if _, ok := parse("local/plain~name"); ok {
		t.Error("a plain name was parsed as a version")
	}
}

func TestPrune(t *testing.T) {
	dir := t.TempDir()
	s, now := &Store{Dir: dir, Trusted: dir}, time.Now()
	aged := func(origin, name string, hours time.Duration) string {
		return id(origin, name, now.Add(-hours*time.Hour))
	}
	stays := map[string]bool{
		aged(Replaced, "d/x", 1): true, aged(Replaced, "d/x", 2): false, aged(Replaced, "d/x", 3): false,
		// The former was current for 16 hours.
		aged(Replaced, "d/x", 4): true, aged(Replaced, "d/x", 20): true,
		aged(Replaced, "x", 4): true, aged(Replaced, "old/x", 25): false,
		aged(Touched, "d/x", 5): true, aged(Touched, "d/x", 6): true, aged(Touched, "d/x", 25): false,
		aged(Local, "d/x", 1000): true, aged(Local, "d/x", 1001): true, aged(Local, "d/x", 1002): true, aged(Local, "d/x", 1003): true,
		"replaced/" + partial + "1": false, "replaced/e/not a ~version": true,
	}
	for name := range stays {
		file := filepath.Join(s.Dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	stays["replaced/old"] = false
	if err := s.Prune(now.Add(-24*time.Hour), 3); err != nil {
		t.Fatal(err)
	}
	for name, want := range stays {
		if _, err := os.Lstat(filepath.Join(s.Dir, name)); (err == nil) != want {
			t.Errorf("%s: stays: %v", name, err == nil)
		}
	}
}
