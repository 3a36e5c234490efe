// Command generate derives the package's man pages, fish completion and examples from the code and
// the documentation. Run it from the root of the repository. Its argument is the staging directory.
package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/cpuguy83/go-md2man/v2/md2man"

	"github.com/understudy-ha/understudy/cli"
	"github.com/understudy-ha/understudy/docs"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: generate FOLDER")
		os.Exit(2)
	}
	if err := generate(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "generate:", err)
		os.Exit(1)
	}
}

func generate(root string) error {
	files := map[string]string{}
	command, err := cli.App().ToMarkdown()
	if err != nil {
		return fmt.Errorf("describe the command: %w", err)
	}
	files["usr/share/man/man1/understudy.1"] = man("% understudy 1\n\n" + command + commandEnd)
	if files["usr/share/fish/vendor_completions.d/understudy.fish"], err = cli.App().ToFishCompletion(); err != nil {
		return fmt.Errorf("complete for fish: %w", err)
	}
	pages, err := filepath.Glob("packaging/man/*.md")
	if err != nil {
		return err
	}
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			return err
		}
		files["usr/share/man/man8/"+strings.TrimSuffix(filepath.Base(page), ".md")] = man(string(text))
	}
	for _, example := range []struct{ name, page, language string }{
		{"understudy.yaml", docs.ConfigPage, "yaml"},
		{"haproxy.cfg", docs.HAProxyPage, "haproxy"},
	} {
		markdown, err := os.ReadFile(filepath.Join("docs", example.page))
		if err != nil {
			return err
		}
		text, err := only(string(markdown), example.language)
		if err != nil {
			return fmt.Errorf("docs/%s: %w", example.page, err)
		}
		files["usr/share/doc/understudy/examples/"+example.name] = text
	}
	for name, text := range files {
		err = errors.Join(err, write(filepath.Join(root, name), text))
	}
	return err
}

// commandEnd holds the sections that follow the commands in understudy(1).
const commandEnd = `
# EXIT STATUS

0: success. 1: failure; standard error says what failed, why, and what to do. 2: wrong usage.
3: the cluster has no active node. 4: timeout; you can safely run the command again.

# FILES

**/etc/understudy/understudy.yaml**: this host's configuration; /usr/share/doc/understudy/examples has an example.

# SEE ALSO

**understudy-handler-runner**(8), **understudy-check-runner**(8), **understudy-consul-watcher**(8), **understudy-file-sync**(8), **understudy-monitor**(8), **understudy-backup-runner**(8), **understudy-job-runner**(8), **understudy-address-keeper**(8), **understudy-postgres-helper**(8), **understudy-config-helper**(8),
**understudy-consul**(8), */usr/share/doc/understudy/README.md*
`

func man(markdown string) string { return string(md2man.Render([]byte(markdown))) }

// only returns the text of the one code block in a language.
func only(markdown, language string) (string, error) {
	before, after, _ := strings.Cut(markdown, "\n```"+language+"\n")
	text, rest, closed := strings.Cut(after, "\n```\n")
	if before == "" || !closed || strings.Contains(rest, "\n```"+language+"\n") {
		return "", fmt.Errorf("expected exactly one %s code block", language)
	}
	return text + "\n", nil
}

func write(file, text string) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	return os.WriteFile(file, []byte(text), 0o644)
}
