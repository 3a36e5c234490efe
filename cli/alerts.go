package cli

import (
	"errors"
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
)

func alertsCommand() *urfave.Command {
	return &urfave.Command{
		Name: "alerts", Usage: "test the hooks, mails and webhooks",
		Subcommands: []*urfave.Command{
			{Name: "test", Usage: "send a test message through each channel of this host",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(testAlerts),
				UsageText: "understudy alerts test [--json]\n\n" +
					"Hooks get the event Test. Run it on each host, because any of them may have to send alerts.\n\n" +
					"example: understudy alerts test"},
		},
	}
}

func testAlerts(c *urfave.Context, m *member, _ []string) error {
	results, err := api.NewSocketClient(m.host.Layout.MonitorSocket()).TestAlerts(c.Context)
	if err != nil {
		return fmt.Errorf("%w; see 'systemctl status understudy-monitor'", err)
	}
	if len(results) == 0 {
		return errors.New("this host has no channel; add one under alerts: in understudy.yaml, and run 'systemctl restart understudy-monitor'")
	}
	err = show(c, results, func(w io.Writer) {
		for _, r := range results {
			if r.Error == "" {
				fmt.Fprintf(w, "ok      %s\n", r.Channel)
			} else {
				fmt.Fprintf(w, "FAILED  %s: %s\n", r.Channel, r.Error)
			}
		}
	})
	if slices.ContainsFunc(results, func(r api.ChannelTest) bool { return r.Error != "" }) {
		return errors.New("not every channel works; after a change of understudy.yaml, run 'systemctl restart understudy-monitor'")
	}
	return err
}
