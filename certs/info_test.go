package certs

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A node renews while its clock is wrong, and again when the clock is right.
func TestRenewalAfterClockJump(t *testing.T) {
	const month = 30 * 24 * time.Hour
	now, ca := time.Now(), Dir(filepath.Join(t.TempDir(), "ssl"))
	must(t, ca.newCA("c1", now.Add(-48*month)))
	for name, c := range map[string]struct {
		signed, clock time.Duration // from now
		due           bool
	}{
		"new":                                {0, 0, false},
		"before two thirds":                  {-16 * month, 0, false},
		"after two thirds":                   {-17 * month, 0, true},
		"signed while the clock was ahead":   {17 * month, 0, true},
		"signed while the clock was behind":  {-36 * month, 0, true},
		"the clock is a little behind":       {0, -time.Minute, false},
		"the clock is behind the CA as well": {0, -49 * month, false},
	} {
		has, err := issueNodeCerts(t, ca, "alpha", "10.0.0.1", now.Add(c.signed)).Info()
		must(t, err)
		if got := has.NeedsRenewal(now.Add(c.clock)); got != c.due {
			t.Errorf("%s: due is %t, want %t", name, got, c.due)
		}
	}
}

// Join tokens work on every manager only if all derive the same secrets.
func TestAPastedCAKeyDerivesTheSameSecrets(t *testing.T) {
	d := Dir(t.TempDir())
	must(t, d.NewCA("test"))
	want, err := d.Derive("seal")
	must(t, err)
	key, err := d.CAKey()
	must(t, err)
	former := hmac.New(sha256.New, key) // as managers of former versions derive it
	former.Write([]byte("seal"))
	if !bytes.HasPrefix(former.Sum(nil), want[:]) {
		t.Error("the secret differs from that of a former version")
	}
	for _, pasted := range []string{string(key) + "\n", strings.TrimSpace(string(key)), strings.ReplaceAll(string(key), "\n", "\r\n")} {
		must(t, os.WriteFile(d.CAKeyFile(), []byte(pasted), private))
		if got, err := d.Derive("seal"); err != nil || got != want {
			t.Errorf("a key that ends with %q derives another secret: %v", pasted[len(pasted)-3:], err)
		}
	}
}
