package membership

import (
	"crypto/tls"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/certs/certstest"
)

// Join checks the clock difference. A test cannot set the local clock, so it skews the manager's.
func TestClocks(t *testing.T) {
	d := certstest.FirstNode(t, "alpha", "127.0.0.1")
	pin, err := d.Pin()
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		off    time.Duration // of the manager's clock
		err    string
		warned string
	}{
		"in sync":                {0, "", ""},
		"within the tolerance":   {-2 * time.Second, "", ""},
		"a minute ahead":         {-time.Minute, "", "the clock of this host is 1m"},
		"a minute behind":        {time.Minute, "", " behind that of "},
		"just within":            {4*time.Minute + 50*time.Second, "", " behind that of "},
		"six minutes ahead":      {-6 * time.Minute, " ahead of that of ", ""},
		"an hour ahead":          {-time.Hour, "the clock of this host is 1h", ""},
		"an hour behind":         {time.Hour, "the clock of this host is 1h", ""},
		"not set since the boot": {20 * 365 * 24 * time.Hour, " behind that of ", ""},
	} {
		t.Run(name, func(t *testing.T) {
			manager := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Date", time.Now().Add(c.off).UTC().Format(http.TimeFormat))
				w.WriteHeader(http.StatusForbidden) // no certificate
			}))
			conf, err := d.ServerTLS()
			if err != nil {
				t.Fatal(err)
			}
			manager.Listener = tls.NewListener(manager.Listener, conf) // StartTLS has a certificate of its own
			manager.Start()
			defer manager.Close()
			said := ""
			j := joining{contact: manager.Listener.Addr().String(), pin: pin, progress: func(s string) { said += s }}
			err = j.checkClock(t.Context())
			switch {
			case c.err == "" && err != nil, c.err != "" && (!errors.Is(err, ErrClock) || !strings.Contains(err.Error(), c.err) || !strings.Contains(err.Error(), "correct this clock")):
				t.Errorf("%v", err)
			case (c.warned == "") != (said == "") || !strings.Contains(said, c.warned):
				t.Errorf("unexpected output: %q", said)
			}
		})
	}
}
