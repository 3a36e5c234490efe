package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
)

// fileVersions gathers the versions of a path from all managers, by path and then oldest first.
// Runners are not asked, because no file may come from a runner.
func (m *member) fileVersions(c *urfave.Context, view cluster.View, path cluster.FilePath) (list []cluster.FileVersion, err error) {
	var failures []error
	for _, name := range view.Managers() {
		ctx, cancel := context.WithTimeout(c.Context, time.Minute)
		kept, err := m.peers.FileVersions(ctx, view.Nodes[name], path)
		cancel()
		if list = append(list, kept...); err != nil {
			failures = append(failures, err)
		}
	}
	if len(failures) == len(view.Managers()) {
		return nil, errors.Join(failures...)
	}
	for _, err := range failures {
		warnf(c, "the versions of one node are left out: %v", err)
	}
	slices.SortFunc(list, func(a, b cluster.FileVersion) int {
		return cmp.Or(cmp.Compare(a.Path, b.Path), a.Replaced.Compare(b.Replaced))
	})
	return list, nil
}

func listVersions(c *urfave.Context, m *member, args []string) error {
	path, pathErr := m.filePath(args[0])
	view, err := m.view(c.Context)
	if err = errors.Join(pathErr, err); err != nil {
		return err
	}
	all, err := m.fileVersions(c, view, path)
	if err != nil {
		return err
	}
	list, lines := []cluster.FileVersion{}, [][]string{}
	for _, v := range all {
		if v.Touched || !path.Contains(v.Path) {
			continue
		}
		kept, name := v.Node, printable(v.Path)
		if v.Local {
			kept += " (changed there)"
		}
		if v.Mode.IsDir() {
			name += "/"
		}
		list, lines = append(list, v), append(lines, []string{formatTime(v.Written), formatTime(v.Replaced), cluster.FormatBytes(v.Size), kept, name})
	}
	return show(c, list, func(w io.Writer) {
		if len(list) == 0 {
			fmt.Fprintf(w, "No manager keeps a version of %s.\n", printable(path))
			return
		}
		table(w, "WRITTEN REPLACED SIZE KEPT_ON PATH", lines)
	})
}

func restoreFiles(c *urfave.Context, m *member, args []string) error {
	at, timeErr := parseTime(c, "at", time.Now())
	path, pathErr := m.filePath(args[0])
	on, view, err := m.activeNode(c.Context)
	if err = errors.Join(timeErr, pathErr, err); err != nil {
		return err
	}
	all, err := m.fileVersions(c, view, path)
	if err != nil {
		return err
	}
	chosen := cluster.VersionsToRestore(all, path, at)
	defer printSkipped(c.App.ErrWriter, path, cluster.SkippedLocalVersions(all, chosen, path, at))
	if len(chosen) == 0 {
		return fmt.Errorf("there is no such version of %s; see '%s'", printable(path), versionsCommand(path))
	}
	p, files := newProgress(c), map[cluster.FilePath]bool{}
	err = p.run("restore "+printable(path)+" on "+on.Name, func() error {
		for i, v := range chosen {
			restored, err := m.peers.RestoreFile(c.Context, view.Nodes[v.Node], on, v, !at.IsZero() || v.Path == path)
			if err != nil {
				return fmt.Errorf("restore %s: %w", printable(v.Path), err)
			}
			if restored && !v.Mode.IsDir() {
				files[v.Path] = true
			}
			p.Tick(fmt.Sprintf("%d of %d", i+1, len(chosen)))
		}
		return nil
	})
	m.printOverwritten(c, on, path, all, files)
	fmt.Fprintf(out(c), "%s restored\n", cluster.Plural(len(files), "file"))
	return err
}

// plainPath matches a path that means nothing else to a shell.
var plainPath = regexp.MustCompile(`^[\w./-]+$`)

// versionsCommand returns the command that lists the versions of a path. It leaves out an unusual
// path, because the application chooses the names and root may paste the command.
func versionsCommand(path cluster.FilePath) string {
	if !plainPath.MatchString(string(path)) {
		path = "PATH"
	}
	return "understudy files versions " + string(path)
}

// printSkipped names the local versions that a restore left out. Each may be a file's only copy.
func printSkipped(w io.Writer, path cluster.FilePath, skipped []cluster.FileVersion) {
	const maxLines = 10
	if len(skipped) == 0 {
		return
	}
	fmt.Fprintf(w, "warning: skipped %s:\n", cluster.Plural(len(skipped), "local version"))
	for _, v := range skipped[:min(len(skipped), maxLines)] {
		fmt.Fprintf(w, "  %s on %s\n", printable(v.ID), printable(v.Node))
	}
	if len(skipped) > maxLines {
		fmt.Fprintf(w, "  ...; '%s' marks them all with \"changed there\"\n", versionsCommand(path))
	}
	fmt.Fprintln(w, "If a file has only local versions, run 'understudy files restore FILE'. Otherwise copy the version\n"+
		"from /var/lib/understudy/file-sync/versions/FOLDER on its node into the folder on the active node.\n"+
		"Write it there as the folder's owner: root would follow that user's links.")
}

// printOverwritten names the restored files of which the active node has kept a new version.
func (m *member) printOverwritten(c *urfave.Context, on cluster.Node, path cluster.FilePath,
	before []cluster.FileVersion, restored map[cluster.FilePath]bool) {
	if len(restored) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(c.Context, time.Minute)
	defer cancel()
	after, err := m.peers.FileVersions(ctx, on, path)
	if err != nil {
		warnf(c, "cannot list the overwritten files: %v", err)
	}
	known := map[cluster.FilePath]bool{}
	for _, v := range before {
		if v.Node == on.Name {
			known[v.ID] = true
		}
	}
	for _, v := range after {
		if restored[v.Path] && !known[v.ID] {
			fmt.Fprintf(out(c), "overwrote %s\n", printable(v.Path))
		}
	}
}
