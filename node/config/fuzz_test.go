package config

import (
	"strings"
	"testing"
)

// A configuration that is accepted has usable ports, and no folder that would replicate keys or
// the database.
func FuzzConfig(f *testing.F) {
	f.Add("node: {name: alpha, address: 10.0.0.1, kind: runner}\nservices: {always: [web.service]}\n")
	f.Add("postgres:\n  port: 5433\n  data_dir: /srv/db\n  parameters: {work_mem: 8MB}\napi: {listen: ':8009'}\n")
	f.Add("files:\n  - path: /srv/app\n    ignore: ['*.tmp']\n  - &a {path: /srv/b/../c}\nstatus: {paths: [/up]}\n")
	f.Add("files: [{path: /srv/../etc/understudy/cluster-ssl}]\n")
	f.Add("postgres: {data_dir: srv/db}\nfiles: [{path: /srv}]\n")
	f.Add("postgres: {port: 70000}\n")
	f.Fuzz(func(t *testing.T, text string) {
		c, err := parse([]byte(text), "/", 15)
		if err != nil {
			return
		}
		if c.Node.Kind.Check() != nil {
			t.Errorf("kind %q", c.Node.Kind)
		}
		for _, p := range c.Ports() {
			if p.UsedBy(c.Node.Kind) && (p.Number < 1 || p.Number > 65535) {
				t.Errorf("%s has port %d", p.Of, p.Number)
			}
		}
		c.rebase("/")
		inside := func(a, b string) bool { return strings.HasPrefix(a+"/", strings.TrimSuffix(b, "/")+"/") }
		private := []string{Paths("/").SSL, Paths("/").State}
		if c.Postgres.DataDir != "" {
			private = append(private, c.Postgres.DataDir)
		}
		for _, folder := range c.Files {
			for _, other := range private {
				if inside(folder.Path, other) || inside(other, folder.Path) {
					t.Errorf("the folder %s overlaps %s", folder.Path, other)
				}
			}
			private = append(private, folder.Path)
		}
	})
}
