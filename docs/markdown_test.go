package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// runnable lists the pages with commands that tests run, in that order.
var runnable = slices.Concat(
	[]string{"../README.md", "guides/tour.md"},
	Runbook("."),
	[]string{"guides/dev-mode.md", "tutorial.md"},
)

// documents lists all pages that are checked, the runnable ones first.
var documents = func() []string {
	all := slices.Concat(runnable, []string{"README.md", "status.md", "../CONTRIBUTING.md", "../CHANGELOG.md"})
	pages, _ := filepath.Glob("*/*.md") // fails only for a bad pattern
	for _, page := range pages {
		if !slices.Contains(all, page) {
			all = append(all, page)
		}
	}
	return all
}()

// A page with commands has a place in the order. Otherwise "make e2e" would skip it.
func TestPagesWithCommandsAreRun(t *testing.T) {
	for _, file := range documents {
		for _, b := range blocks(t, file) {
			if (b.Lang == LangRun || b.Lang == LangHost) && !slices.Contains(runnable, file) {
				t.Errorf("%s: add the page to Runbook, or mark the block as text", b.Where)
			}
		}
	}
}

func read(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// blocks returns the fenced blocks of a document, in their order.
func blocks(t *testing.T, file string) []Block {
	t.Helper()
	list, err := Blocks(file)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

var span = regexp.MustCompile("`([^`\n]+)`")

// spans returns the pieces of code within the prose of a document.
func spans(t *testing.T, file string) (list []string) {
	t.Helper()
	fenced := false
	for line := range strings.Lines(read(t, file)) {
		if strings.HasPrefix(strings.TrimSpace(line), "```") {
			fenced = !fenced
			continue
		}
		for _, m := range span.FindAllStringSubmatch(line, -1) {
			if !fenced {
				list = append(list, m[1])
			}
		}
	}
	return list
}

var link = regexp.MustCompile(`\]\(([^)#]*)(?:#([^)]*))?\)`)

// Every relative link leads to a file, and to a heading if it names one.
func TestLinks(t *testing.T) {
	seen := 0
	for _, file := range documents {
		for _, m := range link.FindAllStringSubmatch(read(t, file), -1) {
			if strings.Contains(m[1], "://") {
				continue
			}
			seen++
			target := file
			if m[1] != "" {
				target = filepath.Join(filepath.Dir(file), m[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: %v", file, err)
			} else if m[2] != "" && !slices.Contains(anchors(read(t, target)), m[2]) {
				t.Errorf("%s: %s has no heading #%s", file, target, m[2])
			}
		}
	}
	if seen < 5 {
		t.Errorf("only %d links found", seen)
	}
}

var (
	heading     = regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation = regexp.MustCompile(`[^\w -]`)
)

// anchors returns the link targets of the headings in a page.
func anchors(text string) (list []string) {
	for _, m := range heading.FindAllStringSubmatch(text, -1) {
		plain := punctuation.ReplaceAllString(strings.ToLower(m[1]), "")
		list = append(list, strings.ReplaceAll(plain, " ", "-"))
	}
	return list
}

// quotedSection matches a message's pointer to a section, such as: see "Conflicts" in docs/x.md.
var quotedSection = regexp.MustCompile(`"([A-Z][^"\\\n]*)\\?" in docs/(\S+\.md)`)

// Every section that a message names exists on that page.
func TestMessagesNameSections(t *testing.T) {
	files, _ := filepath.Glob("../*/*.go") // fails only for a bad pattern
	for _, pattern := range []string{"../*/*/*.go", "../*/*/*/*.go"} {
		deeper, _ := filepath.Glob(pattern)
		files = append(files, deeper...)
	}
	seen := 0
	for _, file := range files {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		for _, m := range quotedSection.FindAllStringSubmatch(read(t, file), -1) {
			if seen++; !strings.Contains(read(t, m[2]), "# "+m[1]+"\n") {
				t.Errorf("%s: %s has no section %q", file, m[2], m[1])
			}
		}
	}
	if seen < 5 {
		t.Errorf("only %d sections found", seen)
	}
}
