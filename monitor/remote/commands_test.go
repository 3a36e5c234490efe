package remote

import (
	"strings"
	"testing"
)

func TestFind(t *testing.T) {
	for line, allowed := range map[string]bool{
		"cluster status --json":                        true,
		"cluster set-active beta --timeout=10s":        true,
		"cluster options set heal=majority --dry-run":  true,
		"postgres set timezone=Europe/Berlin":          true,
		"cluster set-active beta --allow-data-loss":    false,
		"cluster set-active -allow-data-loss=1 beta":   false,
		"cluster set-active ---allow-data-loss beta":   false,
		"cluster set-active --skip-files beta":         false,
		"cluster resume --force":                       false,
		"cluster events --follow":                      false,
		"cluster options set /etc/understudy/node.key": false,
		"cluster options set etc/x=y":                  false,
		`cluster options set {"a=":&a[x],"b":[*a,*a]}`: false,
		"logs --archive /var/lib/understudy/x":         false,
		"--root /tmp cluster status":                   false,
		"cluster token create":                         false,
		"cluster nodes remove beta":                    false,
		"cluster teardown --yes":                       false,
		"certs rotate":                                 false,
		"users set thief --role operator":              false,
		"cluster":                                      false,
		"":                                             false,
	} {
		if _, err := Find(strings.Fields(line)); (err == nil) != allowed {
			t.Errorf("%q: %v", line, err)
		}
	}
}
