package versions

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/tree"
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

// A restore to a time just after a change must not take the version for the content of that time.
func TestAVersionIsDatedToTheMillisecond(t *testing.T) {
	name := strings.Repeat("x", maxBase)
	dir := t.TempDir()
	folder, err := tree.Open(dir)
	if err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	defer folder.Close()
	const year = 365 * 24 * time.Hour
	for delay, limit := range map[time.Duration]time.Duration{
		50 * time.Millisecond: time.Millisecond, 1900 * time.Millisecond: time.Millisecond,
		year / 2: time.Second, 5 * year: time.Second, 50 * year: time.Second,
	} {
		replaced := time.Now().Add(-delay)
		id, err := (&Store{Dir: filepath.Join(dir, "versions"), Trusted: dir}).Keep(folder, name, Replaced, replaced)
		v, ok := parse(id)
		if late := v.Kept.Add(-v.Delay).Sub(replaced.Round(0)); err != nil || !ok || late.Abs() > limit+limit/10 {
			t.Errorf("replaced %s ago: dated %s too late; %v", delay, late, err)
		}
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
		aged(Local, "d/x", 1000): true, aged(Local, "d/x", 1001): true, aged(Local, "d/x", 1002): false, aged(Local, "d/x", 1003): true,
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

// A file is saved regularly for weeks, then overwritten in many parts. A prune follows each step.
func TestRepeatedPrunesKeepTheLastCompleteContent(t *testing.T) {
	const week, count = 7 * 24 * time.Hour, 10
	for name, c := range map[string]struct {
		every, last, part time.Duration // how long the saves, the last save and the parts are current
		shift, partShift  time.Duration // of their mtimes
	}{
		"hourly saves":         {every: time.Hour, last: time.Hour, part: time.Second},
		"a recent save":        {every: 8 * time.Hour, last: time.Minute, part: 10 * time.Second},
		"a very slow write":    {every: 4 * time.Hour, last: time.Hour, part: 10 * time.Minute},
		"old mtimes":           {every: 4 * time.Hour, last: time.Hour, part: time.Minute, shift: -50 * week},
		"future mtimes":        {every: 4 * time.Hour, last: time.Hour, part: time.Minute, shift: 50 * week},
		"old mtimes of parts":  {every: 4 * time.Hour, last: time.Hour, part: time.Second, partShift: -50 * week},
		"a clock that is fast": {every: 4 * time.Hour, last: time.Minute, part: 5 * time.Second, partShift: 10 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			s, now := &Store{Dir: dir, Trusted: dir}, time.Now()
			replace := func(after, shift time.Duration) string {
				written := now.Add(shift)
				now = now.Add(after)
				file := filepath.Join(dir, id(Replaced, "x", now))
				if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, nil, 0o600),
					os.Chtimes(file, written, written), s.Prune(now.Add(-week), count)); err != nil {
					t.Fatal(err)
				}
				return file
			}
			for range 2 * week / c.every {
				replace(c.every, c.shift)
			}
			complete := replace(c.last, c.shift)
			for range 3 * count {
				replace(c.part, c.partShift)
			}
			if _, err := os.Lstat(complete); err != nil {
				t.Error("the last complete content is gone")
			}
			list, err := s.List(func(string) bool { return true })
			if err != nil || len(list) != count {
				t.Fatalf("%d versions stay: %v", len(list), err)
			}
			previous := now.Add(-week)
			for _, v := range list {
				if gap := v.Kept.Sub(previous); gap > 2*24*time.Hour {
					t.Errorf("no version stays for %s", gap)
				}
				previous = v.Kept
			}
		})
	}
}

// A program on a standby appends to a log for days. Earlier changes of that log exist nowhere else.
func TestLocalVersionsOfOneNameAreLimited(t *testing.T) {
	const count = 10
	dir := t.TempDir()
	s, now := &Store{Dir: dir, Trusted: dir}, time.Now()
	revert := func(after, age time.Duration) string {
		now = now.Add(after)
		file := filepath.Join(dir, id(Local, "log", now))
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, nil, 0o600),
			os.Chtimes(file, now, now.Add(-age)), s.Prune(now.Add(-time.Hour), count)); err != nil {
			t.Fatal(err)
		}
		return file
	}
	stays := map[string]string{"the oldest": revert(0, 0)}
	stays["a write that was found late"] = revert(time.Hour, time.Minute)
	for range 200 {
		stays["the newest"] = revert(time.Hour, time.Second)
	}
	for what, file := range stays {
		if _, err := os.Lstat(file); err != nil {
			t.Errorf("%s is gone", what)
		}
	}
	if list, err := s.List(func(string) bool { return true }); err != nil || len(list) != count {
		t.Errorf("%d versions stay: %v", len(list), err)
	}
}

func TestPathsMayBeLongerThanPathMax(t *testing.T) {
	dir := t.TempDir()
	s, now := &Store{Dir: dir, Trusted: dir}, time.Now()
	root, err := os.OpenRoot(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	for _, name := range []string{strings.Repeat(strings.Repeat("d", 250)+"/", 18) + "x", "z"} {
		file := id(Replaced, name, now)
		if err := errors.Join(root.MkdirAll(filepath.Dir(file), 0o700), root.WriteFile(file, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if list, err := s.List(func(string) bool { return true }); err != nil || len(list) != 2 {
		t.Errorf("%d versions are listed: %.100v", len(list), err)
	}
	err = s.Prune(now.Add(time.Hour), 10)
	if left, _ := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("%v stays: %.100v", left, err)
	}
}

// The application's user swaps its own file with one that it cannot read.
func TestAVersionHasTheModeOfItsData(t *testing.T) {
	dir, store := t.TempDir(), t.TempDir()
	x, y := filepath.Join(dir, "x"), filepath.Join(dir, "y")
	folder, err := tree.Open(dir)
	if err = errors.Join(err, os.WriteFile(x, nil, 0o644), os.WriteFile(y, []byte("secret"), 0o600)); err != nil {
		t.Fatal(err)
	}
	defer folder.Close()
	swapped := make(chan struct{})
	t.Cleanup(func() { <-swapped })
	go func() {
		defer close(swapped)
		for t.Context().Err() == nil {
			_ = unix.Renameat2(unix.AT_FDCWD, x, unix.AT_FDCWD, y, unix.RENAME_EXCHANGE)
		}
	}()
	s := &Store{Dir: store, Trusted: store}
	for range 1000 {
		id, err := s.Keep(folder, "x", Replaced, time.Time{})
		if err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(filepath.Join(store, id)); err != nil || info.Size() > 0 && info.Mode() != 0o600 {
			t.Fatalf("the secret is kept as %+v: %v", info, err)
		}
	}
}

// The store repeats the folder's directories, and the application chooses their names.
func TestADirectoryCannotPassForAVersion(t *testing.T) {
	dir, store, now := t.TempDir(), t.TempDir(), time.Now()
	folder, err := tree.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer folder.Close()
	s, stamp := &Store{Dir: store, Trusted: store}, "~"+now.AddDate(1, 0, 0).UTC().Format(timeFormat)
	kept := []string{"own/report.pdf" + stamp + "/x", "own/.." + stamp + "/x", "own"}
	for _, name := range kept {
		err := os.MkdirAll(filepath.Join(dir, name), 0o755)
		if _, keepErr := s.Keep(folder, name, Replaced, time.Time{}); errors.Join(err, keepErr) != nil {
			t.Fatal(err, keepErr)
		}
	}
	expect := func(want []string) {
		t.Helper()
		list, err := s.List(func(string) bool { return true })
		var names []string
		for _, v := range list {
			names = append(names, v.Name)
		}
		if err != nil || !slices.Equal(names, want) {
			t.Errorf("there are versions of %q, want %q: %v", names, want, err)
		}
	}
	expect(kept)
	if err := s.Prune(now.Add(time.Hour), 10); err != nil {
		t.Fatal(err)
	}
	expect(nil)
}
