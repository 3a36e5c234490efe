package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/ignores"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// attributeSample is how many names of a folder are examined for extended attributes. An
// application that needs attributes sets them on most of its files.
const attributeSample = 10_000

// attributesWarning is empty unless an application keeps data in the extended attributes of synced
// files. file-sync does not copy them.
func attributesWarning(h *node.Host) string {
	for _, f := range h.Config.Files {
		if path, attribute := findAttribute(f); attribute != "" {
			return fmt.Sprintf("%q has the extended attribute %q. understudy does not copy attributes, so they are missing after a failover or a restore. "+
				`See "Extended attributes" in docs/guides/files.md`, path, attribute)
		}
	}
	return ""
}

// findAttribute returns the first synced file or directory that has an application's attribute.
func findAttribute(f config.Folder) (path, attribute string) {
	patterns, _ := ignores.Parse(f.Path, f.Ignore) // none after an error, which file-sync reports
	left := attributeSample
	_ = fs.WalkDir(os.DirFS(f.Path), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil {
			return nil // what this user may not read is left out
		}
		if !patterns.Ignores(name, e.IsDir()) {
			path = filepath.Join(f.Path, name)
			attribute = applicationAttribute(path)
		} else if e.IsDir() {
			return fs.SkipDir
		}
		if left--; left == 0 || attribute != "" {
			return fs.SkipAll
		}
		return nil
	})
	return path, attribute
}

// applicationAttribute returns the name of one attribute in the namespace "user", if there is any.
// Those below "user.xdg" do not count: they only hold hints, such as a download's origin.
func applicationAttribute(path string) string {
	names := make([]byte, 4096)
	n, err := unix.Llistxattr(path, names)
	if err != nil {
		return ""
	}
	for name := range strings.SplitSeq(string(names[:n]), "\x00") {
		if strings.HasPrefix(name, "user.") && !strings.HasPrefix(name, "user.xdg.") {
			return name
		}
	}
	return ""
}
