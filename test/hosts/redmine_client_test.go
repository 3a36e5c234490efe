package hosts

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

// upload is an attachment that Redmine has acknowledged, with the issue that was created for it.
type upload struct {
	name       string // of the file, and the subject of the issue
	attachment int
	issue      int // 0: the issue was not acknowledged
	sent, done time.Time
}

// content returns 1 to 64 KiB that depend on the name alone.
func (u upload) content() []byte {
	source := rand.NewChaCha8(sha256.Sum256([]byte(u.name)))
	data := make([]byte, 1<<10+source.Uint64()%(63<<10))
	_, _ = source.Read(data) // never fails
	return data
}

// redmineClient uses Redmine's web API and remembers what was acknowledged. It is safe for
// concurrent use.
type redmineClient struct {
	http *http.Client

	mu      sync.Mutex
	address string
	uploads []upload
	failure error // the latest
}

var errNotFound = errors.New("not found")

func (c *redmineClient) connectTo(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.address = address
}

// acknowledged returns all uploads so far, oldest first.
func (c *redmineClient) acknowledged() []upload {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.uploads)
}

// forget removes the uploads that ended between two times, and returns them.
func (c *redmineClient) forget(from, to time.Time) []upload {
	c.mu.Lock()
	defer c.mu.Unlock()
	between := func(u upload) bool { return u.done.After(from) && u.done.Before(to) }
	forgotten := filter(c.uploads, between)
	c.uploads = slices.DeleteFunc(c.uploads, between)
	return forgotten
}

func (c *redmineClient) lastFailure() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failure
}

// request returns the body of a successful answer. The error wraps errNotFound for a 404.
func (c *redmineClient) request(ctx context.Context, method, path, contentType string, body []byte) ([]byte, error) {
	c.mu.Lock()
	url := "http://" + c.address + path
	c.mu.Unlock()
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.SetBasicAuth("admin", "admin")
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
	}
	answer, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	switch {
	case answer.StatusCode == http.StatusNotFound:
		return nil, fmt.Errorf("%s %s: %w", method, url, errNotFound)
	case answer.StatusCode/100 != 2:
		return nil, fmt.Errorf("%s %s: %s", method, url, answer.Status)
	}
	return io.ReadAll(answer.Body)
}

func (c *redmineClient) post(ctx context.Context, path, contentType string, body []byte, result any) error {
	answer, err := c.request(ctx, http.MethodPost, path, contentType, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(answer, result)
}

// run creates one issue after the other until ctx ends. It pauses only after a failure.
func (c *redmineClient) run(ctx context.Context) {
	for n := 1; ctx.Err() == nil; n++ {
		u, err := c.create(ctx, fmt.Sprintf("upload-%d.bin", n))
		c.mu.Lock()
		if u.done = time.Now(); u.attachment != 0 {
			c.uploads = append(c.uploads, u)
		}
		c.failure = err
		c.mu.Unlock()
		if err != nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// create uploads a file and attaches it to a new issue. With an error it returns how far it came.
func (c *redmineClient) create(ctx context.Context, name string) (upload, error) {
	u := upload{name: name, sent: time.Now()}
	var answer struct {
		Upload, Issue struct {
			ID    int
			Token string
		}
	}
	if err := c.post(ctx, "/uploads.json?filename="+name, "application/octet-stream", u.content(), &answer); err != nil {
		return u, err
	}
	u.attachment = answer.Upload.ID
	body := fmt.Appendf(nil, `{"issue": {"project_id": "trial", "subject": %q, "uploads": [{"token": %q}]}}`, name, answer.Upload.Token)
	err := c.post(ctx, "/issues.json", "application/json", body, &answer)
	u.issue = answer.Issue.ID
	return u, err
}

type issue struct {
	ID          int
	Subject     string
	Attachments []struct{ ID int }
}

// missingIssues returns the uploads whose acknowledged issue Redmine does not show as created.
func (c *redmineClient) missingIssues(ctx context.Context, uploads []upload) (missing []upload, err error) {
	for page := range slices.Chunk(withIssue(uploads), 100) {
		path := "/issues.json?include=attachments&limit=100&issue_id=0"
		for _, u := range page {
			path += fmt.Sprint(",", u.issue)
		}
		body, err := c.request(ctx, http.MethodGet, path, "", nil)
		if err != nil {
			return nil, err
		}
		var answer struct{ Issues []issue }
		if err := json.Unmarshal(body, &answer); err != nil {
			return nil, err
		}
		for _, u := range page {
			if !slices.ContainsFunc(answer.Issues, u.matches) {
				missing = append(missing, u)
			}
		}
	}
	return missing, nil
}

func (u upload) matches(i issue) bool {
	return i.ID == u.issue && i.Subject == u.name && len(i.Attachments) == 1 && i.Attachments[0].ID == u.attachment
}

// missingAttachments downloads each attachment, and returns those that are absent or differ.
func (c *redmineClient) missingAttachments(ctx context.Context, uploads []upload) (missing []upload, err error) {
	var downloads errgroup.Group
	downloads.SetLimit(3) // Redmine has five database connections
	found := make([]bool, len(uploads))
	for i, u := range uploads {
		downloads.Go(func() error {
			body, err := c.request(ctx, http.MethodGet, fmt.Sprint("/attachments/download/", u.attachment), "", nil)
			if errors.Is(err, errNotFound) {
				return nil
			}
			found[i] = bytes.Equal(body, u.content())
			return err
		})
	}
	err = downloads.Wait()
	for i, u := range uploads {
		if !found[i] {
			missing = append(missing, u)
		}
	}
	return missing, err
}

func filter(uploads []upload, keep func(upload) bool) []upload {
	return slices.DeleteFunc(slices.Clone(uploads), func(u upload) bool { return !keep(u) })
}

func withIssue(uploads []upload) []upload {
	return filter(uploads, func(u upload) bool { return u.issue != 0 })
}

func sentAfter(uploads []upload, t time.Time) []upload {
	return filter(uploads, func(u upload) bool { return u.sent.After(t) })
}
