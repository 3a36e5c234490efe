package filesync

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"regexp"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
)

// Options configure an Engine for its whole life.
type Options struct {
	Name     string // of this node; the common name of its certificate
	Runner   bool
	Listen   string // IP:port
	StateDir string // for the indexes and the kept versions
	Folders  []Folder

	// Certificate returns this node's certificate, and CAs the CAs that it trusts. Each handshake
	// calls them, so a rotation needs no restart.
	Certificate func() (tls.Certificate, error)
	CAs         func() (*x509.CertPool, error)
	// Term returns what handler-runner has recorded about this node, as of now.
	Term func() cluster.Term
	// StartsCluster says that the cluster is being started on this node, with the files that it has.
	StartsCluster bool
	// Record adds an event to the history of the cluster. It must not block.
	Record func(epoch cluster.Epoch, message string)

	// Ownership replicates the owner and group of files. The process needs CAP_CHOWN, CAP_FOWNER
	// and CAP_DAC_OVERRIDE for that. Without it, received files belong to the process.
	Ownership bool
	// LateWrites is how long the application may still finish uploads on a former active node.
	// The default is one minute.
	LateWrites time.Duration
	// DiskTimeout is how long a write may take before the folder's disk counts as hung. The default
	// is 30 s.
	DiskTimeout time.Duration
	// HandOverWait is how long an old copy stays unrepaired on the active node, so that the node
	// hands over. check_ttl_multiplier stretches it. The default is 30 s, and below zero is none.
	HandOverWait time.Duration
	// BootFile is a path that every boot removes. The engine keeps an ID of the boot there, because
	// the unit hides the kernel's, in /proc/sys.
	BootFile string
	// Booted is when this machine started. The default is what the kernel says. It counts only for
	// a folder whose state has no boot ID.
	Booted time.Time

	Logger *slog.Logger
}

// Folder is one directory that all members hold.
type Folder struct {
	ID               string           // the same on all members; see folders.ID
	Name             cluster.FilePath // the path as understudy.yaml has it
	Path             string           // where it is on this machine
	Ignore           []string         // Syncthing's ignore patterns; the first match wins
	AllowMassRemoval bool
}

var folderID = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._-]*$`)

// complete fills in what was left out and refuses what cannot work.
func (o Options) complete() (Options, error) {
	host, _, err := net.SplitHostPort(o.Listen)
	if err != nil || net.ParseIP(host) == nil {
		return o, fmt.Errorf("listen on %q: not an IP address and a port", o.Listen)
	}
	if o.Certificate == nil || o.CAs == nil {
		return o, errors.New("no certificate or no CA given")
	}
	_, certErr := o.Certificate()
	if _, caErr := o.CAs(); certErr != nil || caErr != nil {
		return o, errors.Join(certErr, caErr)
	}
	if !filepath.IsAbs(o.StateDir) {
		return o, fmt.Errorf("state directory %q is not absolute", o.StateDir)
	}
	if !filepath.IsAbs(o.BootFile) {
		return o, fmt.Errorf("boot file %q is not absolute", o.BootFile)
	}
	seen := map[string]bool{}
	for _, f := range o.Folders {
		switch {
		case !folderID.MatchString(f.ID):
			return o, fmt.Errorf("folder id %q: letters, digits, dots, hyphens and underscores only", f.ID)
		case seen[f.ID]:
			return o, fmt.Errorf("folder id %q is given twice", f.ID)
		case !filepath.IsAbs(f.Path):
			return o, fmt.Errorf("folder %q is not an absolute path", f.Path)
		case cluster.FilePath(f.Path).Contains(cluster.FilePath(o.StateDir)):
			return o, fmt.Errorf("folder %s holds the state directory %s", f.Path, o.StateDir)
		}
		seen[f.ID] = true
	}
	o.LateWrites = cmp.Or(o.LateWrites, time.Minute)
	o.HandOverWait = cmp.Or(o.HandOverWait, 30*time.Second)
	o.DiskTimeout = cmp.Or(o.DiskTimeout, 30*time.Second)
	if o.Booted.IsZero() {
		var uptime unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &uptime); err != nil {
			return o, fmt.Errorf("read the uptime: %w", err)
		}
		o.Booted = time.Now().Add(-time.Duration(uptime.Nano()))
	}
	return o, nil
}
