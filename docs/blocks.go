package docs

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// Members are the managers in the guides.
var Members = []string{"alpha", "beta", "gamma"}

// The pages with the examples that the package installs, relative to docs/.
const (
	ConfigPage  = "reference/configuration.md"
	HAProxyPage = "guides/load-balancer.md"
)

// Runbook returns the paths of the pages with commands for hosts, in the order in which tests run
// them. dir is the path of docs/. The pages share one cluster: each starts where the last one
// ended.
func Runbook(dir string) []string {
	pages := []string{
		"guides/install.md",
		"guides/join.md",
		"guides/runners.md",
		"guides/address.md",
		"guides/monitor.md",
		"guides/config.md",
		"guides/options.md",
		"guides/postgres.md",
		"guides/dashboard.md",
		"guides/upgrade-application.md",
		"guides/maintenance.md",
		"guides/certificates.md",
		"guides/remove.md", // removes gamma
		"guides/partitions.md",
		"guides/load-balancer.md",
		"guides/upgrade.md",
		"reference/paths.md",
	}
	for i, page := range pages {
		pages[i] = filepath.Join(dir, page)
	}
	return pages
}

// Block is a fenced block of a document.
type Block struct {
	Where string            // document:line
	Lang  string            // first word after the fence
	Attrs map[string]string // the others, as in on=alpha
	Text  string
}

// Languages of blocks with command lines.
const (
	LangRun  = "sh"   // runs in dev mode, and also on whole machines if it names a host
	LangHost = "bash" // runs only on whole machines
)

// Blocks returns the fenced blocks of a document, in their order.
func Blocks(file string) (list []Block, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read blocks: %w", err)
	}
	var open *Block
	n := 0
	for line := range strings.Lines(string(text)) {
		n++
		fence, isFence := strings.CutPrefix(strings.TrimSpace(line), "```")
		switch {
		case isFence && open == nil:
			words := strings.Fields(fence)
			if len(words) == 0 {
				return nil, fmt.Errorf("%s:%d: a block without a language", file, n)
			}
			open = &Block{Where: fmt.Sprintf("%s:%d", filepath.Base(file), n), Lang: words[0], Attrs: map[string]string{}}
			for _, w := range words[1:] {
				k, v, _ := strings.Cut(w, "=")
				open.Attrs[k] = v
			}
		case isFence:
			list = append(list, *open)
			open = nil
		case open != nil:
			open.Text += line
		}
	}
	if open != nil {
		return nil, fmt.Errorf("%s: the block is not closed", open.Where)
	}
	return list, nil
}

// ForHosts returns the blocks of files that run on whole machines, in order. It leaves out blocks
// that are marked "again", and those about the runner delta.
func ForHosts(files ...string) ([]Block, error) {
	var all []Block
	for _, file := range files {
		blocks, err := Blocks(file)
		if err != nil {
			return nil, err
		}
		all = append(all, blocks...)
	}
	var list []Block
	for _, b := range all {
		_, again := b.Attrs["again"]
		runner := b.Attrs["on"] == "delta" || strings.Contains(b.Text, "delta")
		switch on := b.Attrs["on"]; {
		case on != "" && on != "dev" && !again && !runner:
			list = append(list, b)
		case on == "" && b.Lang == LangHost && !runner:
			return nil, fmt.Errorf("%s: the block names no host", b.Where)
		}
	}
	return list, nil
}

// Clipboard holds what a reader would copy from the output of one block into a later one.
type Clipboard struct {
	token   string // the last join token that was printed
	tokenID string // the last open one that was listed
}

var (
	tokenWord = regexp.MustCompile(`(?m)^[a-z2-7]{98,}$`)
	openToken = regexp.MustCompile(`(?m)^([0-9a-f]{16}) .* open$`)
)

// Copy remembers the join token or token ID in the output of a block.
func (c *Clipboard) Copy(out string) {
	if w := tokenWord.FindString(out); w != "" {
		c.token = w
	}
	if m := openToken.FindStringSubmatch(out); m != nil {
		c.tokenID = m[1]
	}
}

// Paste replaces TOKEN and TOKEN_ID in text.
func (c *Clipboard) Paste(text string) string {
	return strings.NewReplacer("TOKEN_ID", c.tokenID, "TOKEN", c.token).Replace(text)
}
