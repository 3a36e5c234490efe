package dev

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// Any user can create the default folder first. Its dev.json names what to run and what to delete.
func TestAnotherUsersFolderIsRefused(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot give a folder to another user")
		return
	}
	const nobody = 65534
	for name, plant := range map[string]func(dir string) error{
		"their folder": func(dir string) error { return os.Chown(dir, nobody, nobody) },
		"open to all":  func(dir string) error { return os.Chmod(dir, os.ModeSticky|0o777) },
		"their link": func(dir string) error {
			return errors.Join(os.Rename(dir, dir+".real"), os.Symlink(dir+".real", dir), os.Lchown(dir, nobody, nobody))
		},
		"our link to their folder": func(dir string) error {
			return errors.Join(os.Chown(dir, nobody, nobody), os.Rename(dir, dir+".real"), os.Symlink(dir+".real", dir))
		},
	} {
		dir, victim := filepath.Join(tempDir(t), "c"), tempDir(t)
		if err := errors.Join(os.Mkdir(dir, 0o755), plant(dir)); err != nil {
			t.Fatal(err)
		}
		if _, err := plan(UpOptions{Dir: dir, Nodes: 1, FirstAddress: "127.10.4.91", Bin: binDir(t)}); !errors.Is(err, ErrUsage) {
			t.Errorf("%s: a new cluster: %v", name, err)
		}
		if err := (&Cluster{Dir: dir, Nodes: []Node{{Name: "node1", Root: victim}}}).save(); err != nil {
			t.Fatal(err)
		}
		if _, err := plan(UpOptions{Dir: dir}); !errors.Is(err, ErrUsage) {
			t.Errorf("%s: a planted cluster: %v", name, err)
		}
		err := Down(t.Context(), dir, false)
		if _, gone := os.Stat(victim); gone != nil || !errors.Is(err, ErrUsage) {
			t.Errorf("%s: down: %v; the folder that it names: %v", name, err, gone)
		}
	}
}

// "dev cut" needs sudo, also for a cluster that a normal user has started.
func TestSudoAcceptsItsUsersFolder(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot give a folder to another user")
		return
	}
	dir := tempDir(t)
	if err := os.Chown(dir, 1234, 1234); err != nil {
		t.Fatal(err)
	}
	for uid, accepts := range map[string]bool{"1234": true, "1235": false, "": false} {
		t.Setenv("SUDO_UID", uid)
		if err := CheckOwner(dir); (err == nil) != accepts {
			t.Errorf("for the user %q: %v", uid, err)
		}
	}
}
