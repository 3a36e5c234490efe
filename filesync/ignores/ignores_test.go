package ignores

import (
	"strings"
	"testing"

	"github.com/syncthing/syncthing/lib/fs"
	"github.com/syncthing/syncthing/lib/ignore"
)

func TestOnlyTheMarkerAndTemporaryFilesAreReserved(t *testing.T) {
	p, err := Parse(t.TempDir(), []string{"/.stversions/old", "*.bak"})
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]bool{
		".stfolder": true, ".stfolder/id": true, "d/.syncthing.understudy-1-2.tmp": true,
		".stversions/old": true, "~syncthing~x.bak": true,
		"d/.stfolder": false, ".stignore": false, ".stversions/x": false, "~syncthing~x": false, ".syncthing.x": false,
	} {
		if got := p.Ignores(name, false); got != want {
			t.Errorf("%s: ignored is %v", name, got)
		}
	}
}

func TestAConflictCopyIsIgnoredOnlyWithItsDirectory(t *testing.T) {
	p, err := Parse(t.TempDir(), []string{"!/state.json", "!/d", "*"})
	if err != nil {
		t.Fatal(err)
	}
	const mark = ".sync-conflict-20261224-170000-0123abcd"
	for name, want := range map[string]bool{
		"state" + mark + ".json": false, "moved-out-of-d" + mark: false, "d/x" + mark: false,
		"cache/x" + mark: true, "state" + mark + ".json.swp": true, "x.sync-conflict-other": true,
	} {
		if got := p.Ignores(name, false); got != want {
			t.Errorf("%s: ignored is %v", name, got)
		}
	}
}

func TestTooLate(t *testing.T) {
	for patterns, want := range map[string]string{
		"* !/uploads": "!/uploads", "/* !/uploads/": "!/uploads/", "*.log !audit.log *.tmp": "!audit.log",
		"/cache !(?i)/cache/keep": "!(?i)/cache/keep",

		"": "", "!/uploads *": "", "/cache !*.conf *": "", "*/tmp !tmp *": "",
		"/a/* !/a *": "", "*.tmp !/a !/b *": "",
	} {
		if got := TooLate(".", strings.Fields(patterns)); got != want {
			t.Errorf("%s: got %q", patterns, got)
		}
	}
}

func TestPatternsMeanWhatTheyMeanInSyncthing(t *testing.T) {
	patterns := []string{
		"*", "a", "/a", "a/", "a/*", "**/b", "*.tmp", "{a,b}", "(?i)A", "(?d)b", "// a comment",
		"!a", "!/a", "!/a/", "!/a/b", "!/a**", "!/**", "!/**b", "!*.tmp", "!(?d)(?i)/B",
	}
	for _, first := range patterns {
		for _, second := range patterns {
			compareWithSyncthing(t, first, second, "b")
		}
	}
}

func compareWithSyncthing(t *testing.T, patterns ...string) {
	theirs := ignore.New(fs.NewFilesystem(fs.FilesystemTypeBasic, "."))
	ours, err := Parse(".", patterns)
	if err != nil || theirs.Parse(strings.NewReader(strings.Join(patterns, "\n")), "") != nil {
		t.Fatalf("%q do not parse: %v", patterns, err)
	}
	for _, name := range []string{".", "a", "A", "b", "B", "ab", "a/b", "b/a", "a/b/c", "x.tmp", "a/x.tmp"} {
		want := theirs.Match(name)
		file, dir := ours.Ignores(name, false), ours.Ignores(name, true)
		// Syncthing also skips a directory whose whole content is included, as by "!/a/".
		skipped := want.IsIgnored() && want.CanSkipDir() && theirs.Match(name+"/content").IsIgnored()
		if file != want.IsIgnored() || dir != skipped {
			t.Errorf("%q on %s: file %v, directory %v; Syncthing says %v", patterns, name, file, dir, want)
		}
	}
}
