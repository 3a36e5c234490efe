package pgrepl

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// PostgreSQL's user can replace a folder with a FIFO, or with a link to a device.
func TestSyncOpensOnlyAFolder(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{"/dev/null", fifo} {
		if err := syncDir(path); !errors.Is(err, syscall.ENOTDIR) {
			t.Fatalf("%s: got %v, want a refusal to open it", path, err)
		}
	}
}

// To open a device can have an effect, so root must not open what PostgreSQL's user cannot.
func TestRootOpensNothingBehindThePIDFile(t *testing.T) {
	for name, use := range map[string]func(*DataDir){
		"readPIDFile":   func(d *DataDir) { d.readPIDFile() },
		"RemoveScratch": func(d *DataDir) { _ = (&Server{Data: d}).RemoveScratch(d.cfg.DataDir) },
	} {
		dir, closed := t.TempDir(), filepath.Join(t.TempDir(), "closed")
		opens, err := syscall.InotifyInit1(syscall.IN_NONBLOCK | syscall.IN_CLOEXEC)
		err = errors.Join(err, os.WriteFile(closed, nil, 0o600), os.Symlink(closed, filepath.Join(dir, "postmaster.pid")))
		_, watchErr := syscall.InotifyAddWatch(opens, closed, syscall.IN_OPEN)
		if err := errors.Join(err, watchErr, os.Chmod(closed, 0)); err != nil {
			t.Fatal(err)
		}
		use(&DataDir{cfg: &Config{DataDir: dir}, user: &systemUser{}}) // this user has no capability
		if _, err := syscall.Read(opens, make([]byte, 4096)); !errors.Is(err, syscall.EAGAIN) {
			t.Errorf("%s opens a file that only root may open", name)
		}
		syscall.Close(opens)
	}
}

// join clones as root, with the certificates in a folder of PostgreSQL's user.
func TestRootOpensNothingBehindTheCertificates(t *testing.T) {
	for linked, other := range map[string]string{"ca.crt": "postgres.pem", "postgres.pem": "ca.crt"} {
		cfg, closed := &Config{ConfigFile: filepath.Join(t.TempDir(), "postgresql.conf")}, filepath.Join(t.TempDir(), "closed")
		if err := errors.Join(os.Mkdir(cfg.own(""), 0o700), os.WriteFile(closed, nil, 0),
			os.Symlink(closed, cfg.own(linked)), os.WriteFile(cfg.own(other), nil, 0o600)); err != nil {
			t.Fatal(err)
		}
		cp := &Copier{cfg: cfg, user: &systemUser{}} // this user has no capability
		if _, err := cp.connectUpstream(t.Context(), Upstream{}, "off"); !errors.Is(err, os.ErrPermission) {
			t.Errorf("%s: got %v, want a refusal to open it", linked, err)
		}
	}
}
