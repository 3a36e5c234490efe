// Package channel sends alerts: to hooks, by mail, and to webhooks.
package channel

import (
	"context"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// Channel is one way to send an alert.
type Channel struct {
	Name string // the same on all nodes with the same configuration
	// Send sends a message. After an error, the caller sends it again.
	Send func(context.Context, alert.Message) error
}

// sendTimeout limits a mail or a webhook.
const sendTimeout = 15 * time.Second

// All returns the channels of a configuration.
func All(conf config.Alerts, log *slog.Logger) (all []Channel) {
	for _, path := range conf.Hooks {
		all = append(all, Channel{"hook " + path, hook{path, conf.HookTimeout, log}.send})
	}
	if conf.Mail != nil {
		all = append(all, Channel{"mail", mailer(*conf.Mail).send})
	}
	for i, w := range conf.Webhooks {
		u, _ := url.Parse(w.URL) // config has checked it
		all = append(all, Channel{fmt.Sprintf("webhook %d (%s)", i+1, u.Host), webhook(w).send})
	}
	return all
}

// readSecret reads a secret each time that it is needed, so that a new one needs no restart.
func readSecret(file string) (string, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("%w; the user understudy must be able to read it", err)
	}
	return strings.TrimSpace(string(text)), nil
}
