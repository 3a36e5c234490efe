package config

import (
	"strings"
	"testing"
)

func TestAlertsAreChecked(t *testing.T) {
	const people = "from: a@example.org, to: [b@example.org]"
	for text, want := range map[string]string{
		"{hooks: [/bin/a], webhooks: [{url: 'https://example.org/x'}]}": "",
		"{mail: {server: 'example.org:587', " + people + "}}":           "",
		"{hooks: [a]}":                                                                    "absolute path",
		"{hooks: [/bin/a, /bin/a]}":                                                       "listed once",
		"{repeat: 1s}":                                                                    "at least 5s",
		"{webhooks: [{url: example.org/s3cret}]}":                                         "webhooks[0].url is not",
		"{mail: {server: example.org, " + people + "}}":                                   "must look like",
		"{mail: {server: 'example.org:25', from: a@example.org}}":                         "lists nobody",
		"{mail: {server: 'example.org:25', from: me, to: [b@example.org]}}":               "not a mail address",
		"{mail: {server: 'example.org:25', user: a, " + people + "}}":                     "both user and password_file",
		"{mail: {server: 'a:25', tls: none, user: a, password_file: /p, " + people + "}}": "a password needs TLS",
	} {
		_, err := parse([]byte("alerts: "+text), t.TempDir(), 15)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}
