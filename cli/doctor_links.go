package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// checkConfigLinks returns advice for each path under config: with symbolic links whose targets
// understudy does not copy.
func checkConfigLinks(h *node.Host) (findings []finding) {
	var listed []string
	for _, p := range h.EtcPaths() {
		listed = append(listed, filepath.Join(h.Layout.Root, p.Path))
	}
	same := append([]string{"/usr", os.DevNull}, listed...) // packages fill /usr on every host
	for _, f := range h.Config.Files {
		same = append(same, filepath.Clean(f.Path))
	}
	for _, path := range listed {
		links, firstTarget := linksOutOf(path, same)
		if len(links) == 0 {
			continue
		}
		findings = append(findings, finding{
			Result: "advice",
			Text: fmt.Sprintf("%s has %s to what understudy does not copy, such as %q to %q. An edit through such a link stays on this host",
				path, cluster.Plural(len(links), "symbolic link"), links[0], firstTarget),
			Remedy: "List the target under config: or files: too, unless it belongs to one host.",
		})
	}
	return findings
}

// linksOutOf returns the symbolic links below path that lead to none of the places. It leaves out
// what it cannot read.
func linksOutOf(path string, places []string) (links []string, firstTarget string) {
	_ = filepath.WalkDir(path, func(link string, d fs.DirEntry, _ error) error {
		if d == nil || d.Type() != fs.ModeSymlink {
			return nil
		}
		target, err := filepath.EvalSymlinks(link)
		contains := func(place string) bool { return cluster.FilePath(place).Contains(cluster.FilePath(target)) }
		if err == nil && !slices.ContainsFunc(places, contains) {
			if links = append(links, link); len(links) == 1 {
				firstTarget = target
			}
		}
		return nil
	})
	return links, firstTarget
}
