package config

import (
	"strings"
	"testing"
)

func TestConfigPathsThatCannotWork(t *testing.T) {
	for text, want := range map[string]string{
		"config: [{path: /etc}]":                                          "below /etc",
		"config: [{path: /etc/}]":                                         "below /etc",
		"config: [{path: /opt/app/conf}]":                                 "below /etc",
		"config: [{path: etc/app}]":                                       "below /etc",
		"config: [{path: /etc/app/../shadow}]":                            "plain path",
		"config: [{path: /etc/app/*.yml}]":                                "pattern",
		`config: [{path: "/etc/app\nUser=root"}]`:                         "special character",
		"config: [{path: /etc/understudy/understudy.yaml}]":               "understudy manages it",
		"config: [{path: /etc/postgresql/15/main/pg_hba.conf}]":           "PostgreSQL's",
		"{config: [{path: /etc/db}], postgres: {config_file: /etc/db/x}}": "PostgreSQL's",
		"config: [{path: /etc/ssh/sshd_config}]":                          "identifies this host",
		"config: [{path: /etc/passwd}]":                                   "accounts",
		"config: [{path: /etc/sudoers.d/app}]":                            "act as root",
		"config: [{path: /etc/app/a.yml}, {path: /etc/app/}]":             "lists it already",
		"{config: [{path: /etc/app}], files: [{path: /etc/app/themes}]}":  "files: lists it",
		"config: [{path: /etc/app, restart: [understudy-consul]}]":        "unit of the application",
		"config: [{path: /etc/app, reload: [postgresql.service]}]":        "unit of the application",
	} {
		if _, _, err := load(t, text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", text, err, want)
		}
	}
	c, _, err := load(t, "config: [{path: /etc/app/, reload: [web], restart: [app]}, {path: /etc/hostname.d}]")
	if err != nil || c.Etc[0].Path != "/etc/app" || strings.Join(c.Etc[0].Units(), " ") != "web.service app.service" {
		t.Errorf("%+v, %v", c.Etc, err)
	}
}
