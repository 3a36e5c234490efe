package lab

import (
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/packaging"
)

// Cache is where the image and its layers are kept.
const Cache = "/var/tmp/understudy-lab"

// Admin is the user who has passwordless sudo on each machine, as the documentation assumes.
const Admin = "admin"

// imageTimeout limits an image build, which mostly downloads.
const imageTimeout = 10 * time.Minute

// imageRetention is how long an image of another version is kept after its last use.
const imageRetention = 7 * 24 * time.Hour

// included lists the packages of a Debian with systemd, and the README's prerequisites except Go.
const included = "systemd,systemd-sysv,dbus,sudo,adduser,git,make"

// recipe is what turns debootstrap's tree into the image. It runs inside.
//
//go:embed recipe.sh
var recipe string

// Image returns the folder of the machines' shared root, a Debian on which packaging/setup has
// run. It builds the image if this version is not cached, which needs the network. Several
// processes may call Image at once. The image is not deleted until free is called.
func Image(ctx context.Context, release Release, log *slog.Logger) (dir string, free func(), err error) {
	if err := errors.Join(os.MkdirAll(Cache, 0o755), dev.CheckOwner(Cache)); err != nil {
		return "", nil, fmt.Errorf("make image: %w", err)
	}
	done, err := lockFile(ctx, filepath.Join(Cache, "lock"))
	if err != nil {
		return "", nil, fmt.Errorf("make image: %w", err)
	}
	defer done()
	dir = filepath.Join(Cache, "image-"+version(release))
	if _, err := os.Stat(dir); err != nil {
		ctx, cancel := context.WithTimeout(ctx, imageTimeout)
		defer cancel()
		began := time.Now()
		log.Info("building the image, once", "release", release.Name, "dir", dir)
		if err := errors.Join(sweep(ctx, filepath.Join(Cache, "image-*"), imageRetention), os.RemoveAll(dir+".new")); err != nil {
			return "", nil, fmt.Errorf("make image: %w", err)
		}
		if err := makeImage(ctx, release, dir+".new"); err != nil {
			return "", nil, fmt.Errorf("make image: %w", err)
		}
		if err := os.Rename(dir+".new", dir); err != nil {
			return "", nil, fmt.Errorf("make image: %w", err)
		}
		log.Info("built the image", "seconds", int(time.Since(began).Seconds()))
	}
	if free, err = markInUse(dir); err != nil {
		return "", nil, fmt.Errorf("make image: %w", err)
	}
	now := time.Now()
	return dir, free, os.Chtimes(dir, now, now)
}

// version returns a hash of the image's inputs.
func version(release Release) string {
	sum := sha256.Sum256([]byte(release.Name + "\x00" + included + "\x00" + recipe + "\x00" + packaging.Setup))
	return hex.EncodeToString(sum[:6])
}

func makeImage(ctx context.Context, release Release, dir string) error {
	if _, err := run(ctx, "debootstrap", "debootstrap", "--variant=minbase", "--include="+included, release.Name, dir); err != nil {
		return tail(err)
	}
	for name, text := range map[string]string{"packaging/setup": packaging.Setup, "recipe.sh": recipe} {
		file := filepath.Join(dir, "root/lab", name)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(file, []byte(text), 0o755); err != nil {
			return err
		}
	}
	// Use this host's DNS configuration to fetch packages.
	if text, err := os.ReadFile("/etc/resolv.conf"); err == nil {
		if err := os.WriteFile(filepath.Join(dir, "etc/resolv.conf"), text, 0o644); err != nil {
			return err
		}
	}
	_, err := run(ctx, "set up", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--root="+dir, "--wd=/root/lab",
		"env", "TMPDIR=/tmp", "/bin/bash", "recipe.sh", Admin) // the image may lack this host's TMPDIR
	return tail(err)
}

// tail shortens the error of a command with long output.
func tail(err error) error {
	if err == nil {
		return nil
	}
	lines := strings.Split(err.Error(), "\n")
	if len(lines) < 20 {
		return err
	}
	return errors.New(lines[0] + "\n...\n" + strings.Join(lines[len(lines)-15:], "\n"))
}
