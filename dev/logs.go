package dev

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// followEvery is how often Logs checks for new lines.
const followEvery = 200 * time.Millisecond

// tailBytes limits how far back Logs searches a file for its last lines.
const tailBytes = 256 << 10

// Logs writes the last lines of every log of a node, or of all nodes if node is empty. It prefixes
// each line with the node and the component. With follow, it prints new lines until ctx ends.
func Logs(ctx context.Context, w io.Writer, dir, node string, lines int, follow bool) error {
	c, err := Open(dir)
	if err != nil {
		return err
	}
	nodes := c.Nodes
	if node != "" {
		n, err := c.node(node)
		if err != nil {
			return err
		}
		nodes = []Node{n}
	}
	tails := make(map[string]*tail)
	for first := true; ; first = false {
		for _, n := range nodes {
			files, err := fs.Glob(os.DirFS(n.layout().Log), "*.log")
			if err != nil {
				return fmt.Errorf("read logs of %s: %w", n.Name, err)
			}
			for _, name := range files {
				file := filepath.Join(n.layout().Log, name)
				t := tails[file]
				if t == nil {
					t = &tail{file: file, label: fmt.Sprintf("%s %-15s ", n.Name, strings.TrimPrefix(strings.TrimSuffix(name, ".log"), "understudy-"))}
					tails[file] = t
				}
				last := lines
				if !first {
					last = -1
				}
				if err := t.print(w, last); err != nil {
					return fmt.Errorf("read logs of %s: %w", n.Name, err)
				}
			}
		}
		if !follow || wait.Sleep(ctx, followEvery) != nil {
			return nil
		}
	}
}

// tail tracks how much of a log has been printed.
type tail struct {
	file, label string
	offset      int64
}

// print writes the complete lines added since the previous call. Unless last is negative, it writes
// at most that many, from the end.
func (t *tail) print(w io.Writer, last int) error {
	f, err := os.Open(t.file)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.Size() < t.offset {
		t.offset = 0 // the file was truncated
	}
	if last >= 0 {
		t.offset = max(t.offset, info.Size()-tailBytes)
	}
	text, err := io.ReadAll(io.NewSectionReader(f, t.offset, info.Size()-t.offset))
	if err != nil {
		return err
	}
	whole := text[:bytes.LastIndexByte(text, '\n')+1]
	t.offset += int64(len(whole))
	list := strings.SplitAfter(strings.TrimSuffix(string(whole), "\n"), "\n")
	if len(whole) == 0 {
		return nil
	}
	if last >= 0 && len(list) > last {
		list = list[len(list)-last:]
	}
	for _, line := range list {
		if _, err := fmt.Fprintln(w, t.label+strings.TrimSuffix(line, "\n")); err != nil {
			return err
		}
	}
	return nil
}
