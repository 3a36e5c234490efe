package config

import (
	"cmp"
	"errors"
	"fmt"
	"net/mail"
	"net/url"
	"path/filepath"
	"slices"
	"time"
)

// Alerts says where this host sends alerts, if it is the node that sends them.
type Alerts struct {
	Hooks       []string      `yaml:"hooks,omitempty"` // paths of programs
	HookTimeout time.Duration `yaml:"hook_timeout,omitempty"`
	Mail        *Mail         `yaml:"mail,omitempty"`
	Webhooks    []Webhook     `yaml:"webhooks,omitempty"`
	Repeat      time.Duration `yaml:"repeat,omitempty"` // between reminders of a critical alarm
}

// Mail is an SMTP server and the people who get mail through it.
type Mail struct {
	Server       string   `yaml:"server"` // host:port
	TLS          string   `yaml:"tls"`
	From         string   `yaml:"from"`
	To           []string `yaml:"to"`
	User         string   `yaml:"user"`
	PasswordFile string   `yaml:"password_file"`
}

// The values of Mail.TLS.
const (
	MailStartTLS = "starttls"
	MailImplicit = "implicit"
	MailPlain    = "none"
)

// Webhook is a URL that gets each incident as JSON.
type Webhook struct {
	URL        string `yaml:"url"`
	SecretFile string `yaml:"secret_file"` // empty: requests are not signed
}

// Dashboard configures the HTTPS port for people.
type Dashboard struct {
	Listen   string `yaml:"listen"`              // host:port; no host: the node's address
	CertFile string `yaml:"cert_file,omitempty"` // for browsers that ask by name; default: the node's
	KeyFile  string `yaml:"key_file,omitempty"`
}

// complete sets the defaults and checks the values.
func (a *Alerts) complete() error {
	a.HookTimeout, a.Repeat = cmp.Or(a.HookTimeout, 30*time.Second), cmp.Or(a.Repeat, time.Hour)
	if a.HookTimeout < time.Second || a.Repeat < 5*time.Second {
		return errors.New("alerts: hook_timeout must be at least 1s, and repeat at least 5s")
	}
	for i, hook := range a.Hooks {
		if !filepath.IsAbs(hook) || slices.Contains(a.Hooks[:i], hook) {
			return fmt.Errorf("alerts.hooks[%d] must be an absolute path, and listed once", i) // it may be a webhook's URL
		}
	}
	for i, w := range a.Webhooks {
		if u, err := url.Parse(w.URL); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
			return fmt.Errorf("alerts.webhooks[%d].url is not an http or https URL", i) // it may be a secret
		}
	}
	if a.Mail == nil {
		return nil
	}
	return a.Mail.complete()
}

func (m *Mail) complete() error {
	number, err := port(m.Server)
	if err != nil {
		return errors.New("alerts.mail.server must look like smtp.example.org:587") // it may be a URL with a password
	}
	if m.TLS == "" && number == 465 {
		m.TLS = MailImplicit
	}
	switch m.TLS = cmp.Or(m.TLS, MailStartTLS); {
	case !slices.Contains([]string{MailStartTLS, MailImplicit, MailPlain}, m.TLS):
		return fmt.Errorf("alerts.mail.tls: %q is not starttls, implicit or none", m.TLS)
	case len(m.To) == 0:
		return errors.New("alerts.mail.to lists nobody")
	case (m.User == "") != (m.PasswordFile == ""):
		return errors.New("alerts.mail needs both user and password_file, or neither")
	case m.User != "" && m.TLS == MailPlain:
		return errors.New("alerts.mail: a password needs TLS")
	}
	for _, address := range append([]string{m.From}, m.To...) {
		if _, err := mail.ParseAddress(address); err != nil {
			return fmt.Errorf("alerts.mail: %q in from or to is not a mail address", address)
		}
	}
	return nil
}

// secretFiles returns the settings that name files with secrets.
func (a *Alerts) secretFiles() (files []*string) {
	if a.Mail != nil {
		files = append(files, &a.Mail.PasswordFile)
	}
	for i := range a.Webhooks {
		files = append(files, &a.Webhooks[i].SecretFile)
	}
	return files
}
