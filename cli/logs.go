package cli

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
)

func logsCommand() *urfave.Command {
	return &urfave.Command{
		Name: "logs", Usage: "print the daemons' logs, merged by time; a manager gets those of all nodes",
		UsageText: "understudy logs [--since TIME] [--until TIME] [--archive FILE]\n\nexample: understudy logs --since 10m\n" +
			"         understudy logs --since '2026-12-24 17:00' --until '2026-12-24 18:00' --archive incident.tar.gz",
		Flags: []urfave.Flag{
			&urfave.StringFlag{Name: "since", Value: "1h", Usage: "from this `TIME`: \"2026-12-24 17:00\", or 2h for two hours ago"},
			&urfave.StringFlag{Name: "until", Usage: "up to this `TIME` (default: now)"},
			&urfave.StringFlag{Name: "archive", Usage: "write the logs, the events and the findings of doctor to a new `FILE`.tar.gz"}},
		Action: onMember(showLogs),
	}
}

const logsTimeout = 20 * time.Second

func showLogs(c *urfave.Context, m *member, _ []string) error {
	now := time.Now()
	since, err := parseTime(c, "since", now)
	if err != nil {
		return err
	}
	until := now.Add(24 * time.Hour) // other clocks may be ahead
	if c.IsSet("until") {
		if until, err = parseTime(c, "until", now); err != nil {
			return err
		}
	}
	logs, missing := m.collectLogs(c.Context, since, until)
	if missing != nil {
		warnf(c, "some logs are missing:\n%v", missing)
	}
	if file := c.String("archive"); file != "" {
		return m.writeArchive(c, file, logs, missing)
	}
	_, err = fmt.Fprint(out(c), mergeLogs(logs))
	return err
}

// collectLogs returns the lines by node. It needs no Consul, and reads this host's log directly:
// logs are wanted most when things do not work.
func (m *member) collectLogs(ctx context.Context, since, until time.Time) (map[string][]string, error) {
	ctx, cancel := context.WithTimeout(ctx, logsTimeout)
	defer cancel()
	self := m.host.Record.Node.Name
	own, err := m.host.Logs(since, until)
	view, unknown := statefile.Read[cluster.View](m.host.Layout.LastView())
	logs, failed := map[string][]string{self: own}, []error{err, unknown}
	delete(view.Nodes, self)
	var mu sync.Mutex
	var all sync.WaitGroup
	for name, n := range view.Nodes {
		all.Go(func() {
			lines, err := m.peers.Logs(ctx, n, since, until)
			mu.Lock()
			defer mu.Unlock()
			logs[name], failed = lines, append(failed, err)
		})
	}
	all.Wait()
	return logs, errors.Join(failed...)
}

// mergeLogs sorts the lines by time, and puts the node's name in front.
func mergeLogs(logs map[string][]string) string {
	type entry struct {
		at   time.Time
		text string
	}
	var entries []entry
	names := slices.Sorted(maps.Keys(logs))
	width := len(slices.MaxFunc(names, func(a, b string) int { return len(a) - len(b) }))
	for _, name := range names {
		for _, line := range logs[name] {
			at, _ := node.LogTime(line)
			_, rest, _ := strings.Cut(line, " ")
			entries = append(entries, entry{at, fmt.Sprintf("%s  %-*s  %s\n",
				at.Local().Format("2006-01-02 15:04:05.000"), width, name, cluster.OneLine(rest))})
		}
	}
	slices.SortStableFunc(entries, func(a, b entry) int { return a.at.Compare(b.at) })
	var b strings.Builder
	for _, e := range entries {
		b.WriteString(e.text)
	}
	return b.String()
}

// logEntry returns the place of a node's log in the archive. A daemon can forge the name.
func logEntry(name string) string { return "nodes/" + url.PathEscape(name) + ".log" }

// writeArchive writes a support bundle. It leaves out understudy.yaml, which may hold secrets.
func (m *member) writeArchive(c *urfave.Context, file string, logs map[string][]string, missing error) error {
	var findings bytes.Buffer
	printFindings(&findings, examine(c))
	events, err := retryingReader{m.reg}.Events(c.Context, time.Time{})
	history, _ := json.MarshalIndent(events, "", "  ") // they were decoded from JSON
	contents := map[string]string{"merged.log": mergeLogs(logs), "doctor.txt": findings.String(), "events.json": string(history)}
	for name, lines := range logs {
		contents[logEntry(name)] = strings.Join(append(lines, ""), "\n")
	}
	if missing = errors.Join(missing, err); missing != nil {
		contents["missing.txt"] = missing.Error() + "\n"
	}
	f, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	zipped := gzip.NewWriter(f)
	archive := tar.NewWriter(zipped)
	var failed []error
	for _, name := range slices.Sorted(maps.Keys(contents)) {
		header := &tar.Header{Name: "understudy-logs/" + name, Mode: 0o644, Size: int64(len(contents[name])), ModTime: time.Now()}
		failed = append(failed, archive.WriteHeader(header))
		_, err := archive.Write([]byte(contents[name]))
		failed = append(failed, err)
	}
	if err := errors.Join(append(failed, archive.Close(), zipped.Close(), f.Close())...); err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	fmt.Fprintf(out(c), "Wrote %s. It names hosts, addresses, files and people; look at it before you send it.\n", file)
	return nil
}
