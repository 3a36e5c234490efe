package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
)

// revision is one change of options that an operator has made.
type revision struct {
	ID      string                 `json:"revision"`
	At      time.Time              `json:"at"`
	By      string                 `json:"by"` // the host that the operator was on
	Person  string                 `json:"person"`
	Changes []cluster.OptionChange `json:"changes"`
}

func optionsLogCommand() *urfave.Command {
	return &urfave.Command{
		Name: "log", Usage: "list who changed which options and when, oldest first",
		UsageText: "understudy cluster options log [--json]\n\nexample: understudy cluster options log",
		Flags:     []urfave.Flag{jsonFlag()},
		Action:    onMember(listRevisions),
	}
}

func listRevisions(c *urfave.Context, m *member, _ []string) error {
	all, err := m.revisions(c)
	if err != nil {
		return err
	}
	var lines [][]string
	for _, r := range all {
		lines = append(lines, []string{r.ID, formatTime(r.At), r.Person + " on " + r.By, r.String()})
	}
	return show(c, all, func(w io.Writer) { table(w, "REVISION AT BY CHANGES", lines) })
}

func rollbackCommand() *urfave.Command {
	return &urfave.Command{
		Name: "rollback", Usage: "undo a change of options (default: the last one)", ArgsUsage: "[REVISION]",
		UsageText: "understudy cluster options rollback [REVISION]\n\n" +
			"REVISION is an ID from 'understudy cluster options log', or a prefix of one. The command does not\n" +
			"overwrite an option that has changed since. A rollback is itself a revision that you can undo.\n\n" +
			"example: understudy cluster options rollback",
		Action: rollback,
	}
}

func rollback(c *urfave.Context) error {
	args, err := parseArgs(c)
	if err != nil {
		return err
	}
	if len(args) > 1 {
		return usageWithHelp(c, "give at most one REVISION")
	}
	id := "" // the last one
	if len(args) == 1 {
		id = args[0]
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	all, err := m.revisions(c)
	if err != nil {
		return err
	}
	r, err := pickRevision(all, id)
	if err != nil {
		return err
	}
	view, err := m.view(c.Context)
	if err != nil {
		return err
	}
	back, err := cluster.Undo(view, r.Changes)
	if err != nil {
		return fmt.Errorf("revision %s cannot be undone: %w; set the options by hand", r.ID, err)
	}
	var changed []cluster.OptionChange
	for where, o := range back {
		done, err := m.changeOptions(c.Context, where, o)
		if err != nil {
			return err
		}
		changed = append(changed, done...)
	}
	for _, o := range changed {
		fmt.Fprintln(out(c), o)
	}
	return m.recordOptions(c.Context, changed)
}

// revisions returns the changes of options in the retained events.
func (m *member) revisions(c *urfave.Context) ([]revision, error) {
	events, err := retryingReader{m.reg}.Events(c.Context, time.Time{})
	if err != nil {
		return nil, err
	}
	all := []revision{}
	for _, e := range events {
		if e.Kind != cluster.EventOptions {
			continue
		}
		r := revision{ID: e.ID, At: e.At, By: e.Node, Person: e.By}
		if err := json.Unmarshal(e.Data, &r.Changes); err != nil {
			warnf(c, "skipping unreadable event %s: %v", e.ID, err)
			continue
		}
		all = append(all, r)
	}
	return all, nil
}

// pickRevision returns the revision whose ID begins with id, or the last one if id is empty.
func pickRevision(all []revision, id string) (revision, error) {
	var found []revision
	for _, r := range all {
		if strings.HasPrefix(r.ID, id) {
			found = append(found, r)
		}
	}
	switch {
	case len(all) == 0:
		return revision{}, fmt.Errorf("no option has been changed within the retained events")
	case len(found) == 0:
		return revision{}, fmt.Errorf("there is no revision %s; see 'understudy cluster options log'", id)
	case id != "" && len(found) > 1:
		return revision{}, fmt.Errorf("%d revisions begin with %s; give a longer prefix", len(found), id)
	}
	return found[len(found)-1], nil
}

func (r revision) String() string {
	var said []string
	for _, o := range r.Changes {
		said = append(said, o.String())
	}
	return strings.Join(said, "; ")
}
