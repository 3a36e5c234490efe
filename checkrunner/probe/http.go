// Package probe makes one attempt of an application check: an HTTP request or a command. It also
// checksums the programs of units.
//
// An attempt ends with its context. Its output is raw: check-runner cleans it before anybody sees
// it.
package probe

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"

	"github.com/understudy-ha/understudy/node/config"
)

// maxBody is how much of a response is searched for a check's text.
const maxBody = 1 << 20

// HTTP requests a check's URL. address replaces a missing host. The output never quotes the
// response, because an error page may show passwords.
func HTTP(ctx context.Context, c config.Check, address string) (ok bool, output string) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, c.URL, nil)
	if err != nil {
		return false, "the URL is not valid"
	}
	if req.URL.Hostname() == "" {
		req.URL.Host = net.JoinHostPort(address, req.URL.Port())
	}
	req.Host = c.Host
	req.Header.Set("User-Agent", "understudy-check")
	// Each attempt reconnects, as a new client would. It uses no proxy and follows no redirect.
	transport := &http.Transport{DisableKeepAlives: true,
		TLSClientConfig: &tls.Config{ServerName: (&url.URL{Host: c.Host}).Hostname(), MinVersion: tls.VersionTLS12}}
	client := http.Client{Transport: transport,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	get := "GET " + req.URL.Scheme + "://" + req.URL.Host + req.URL.Path // without password and query
	resp, err := client.Do(req)
	if err != nil {
		return false, fmt.Sprintf("%s: %v", get, cause(err))
	}
	defer resp.Body.Close()
	if resp.StatusCode != c.Status {
		return false, fmt.Sprintf("%s: status %d, want %d", get, resp.StatusCode, c.Status)
	}
	switch body, err := io.ReadAll(io.LimitReader(resp.Body, maxBody)); {
	case err != nil:
		return false, fmt.Sprintf("%s: read the response: %v", get, cause(err))
	case !bytes.Contains(body, []byte(c.Text)):
		return false, fmt.Sprintf("%s: the response lacks %q", get, c.Text)
	}
	return true, fmt.Sprintf("%s: status %d", get, resp.StatusCode)
}

// cause returns the innermost error. The outer ones repeat the URL.
func cause(err error) error {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
