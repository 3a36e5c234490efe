package probe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/node/config"
)

const (
	// maxOutput is how much of the end of a command's output is kept.
	maxOutput = 64 << 10
	// pipeTimeout is how long a command's children may keep its output open after it has exited.
	pipeTimeout = 100 * time.Millisecond
)

// Commands runs the commands of checks as the user of this process. It runs only those that it was
// created with, so a caller chooses nothing but a name.
type Commands map[string]*command

type command struct {
	config.Check
	busy chan struct{} // full while an attempt's process exists
}

// NewCommands returns the Commands of the checks that have one.
func NewCommands(checks []config.Check) Commands {
	all := Commands{}
	for _, c := range checks {
		if len(c.Command) > 0 {
			all[c.Name] = &command{c, make(chan struct{}, 1)}
		}
	}
	return all
}

// Run runs the command of a check, and kills it when ctx ends. A process on a hung disk survives
// that. Later attempts wait for it, so that such processes do not pile up.
func (all Commands) Run(ctx context.Context, name string) (ok bool, output string) {
	c := all[name]
	if c == nil {
		return false, "this user runs no such check; restart understudy-check-runner"
	}
	select {
	case c.busy <- struct{}{}:
	case <-ctx.Done():
		return false, "the previous attempt has not ended"
	}
	type result struct {
		ok     bool
		output string
	}
	done := make(chan result, 1)
	go func() {
		defer func() { <-c.busy }()
		ok, output := c.run(ctx)
		done <- result{ok, output}
	}()
	select {
	case r := <-done:
		return r.ok, r.output
	case <-ctx.Done():
		return false, ctx.Err().Error()
	}
}

func (c *command) run(ctx context.Context) (ok bool, output string) {
	var out tail
	cmd := exec.CommandContext(ctx, c.Command[0], c.Command[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = "/", &out, &out, pipeTimeout
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		return false, err.Error()
	}
	err := cmd.Wait()
	_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // its children, if any are left
	text := strings.TrimSpace(string(out))
	lastLine := text[strings.LastIndexByte(text, '\n')+1:]
	ok, output = true, "exit status 0"
	switch {
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		ok, output = false, err.Error()
	case !strings.Contains(text, c.Text):
		ok, output = false, fmt.Sprintf("the output lacks %q", c.Text)
	}
	return ok, strings.TrimSuffix(output+": "+lastLine, ": ")
}

// tail keeps the last maxOutput bytes that were written to it.
type tail []byte

func (t *tail) Write(p []byte) (int, error) {
	*t = append(*t, p...)
	*t = (*t)[max(0, len(*t)-maxOutput):]
	return len(p), nil
}

// Serve runs commands for the clients of Ask, until ctx ends. A client that disconnects ends its
// command.
func (all Commands) Serve(ctx context.Context, l net.Listener) error {
	server := &http.Server{ReadHeaderTimeout: time.Second, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ok, output := all.Run(r.Context(), strings.TrimPrefix(r.URL.Path, "/"))
		w.Header().Set("Content-Type", "text/plain")
		if !ok {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		_, _ = io.WriteString(w, output)
	})}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// Ask lets the process that serves a socket run the command of a check. An error means that the
// process did not answer.
func Ask(ctx context.Context, socket, name string) (ok bool, output string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://commands/"+name, nil)
	if err != nil {
		return false, "", err
	}
	transport := &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return false, "", cause(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusSwitchingProtocols { // ctx would not end a read of that body
		return false, "", errors.New("the helper has switched protocols")
	}
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxOutput))
	return err == nil && resp.StatusCode == http.StatusOK, string(text), err
}
