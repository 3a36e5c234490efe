package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/wait"
)

// main catches Ctrl-C and SIGTERM, so a prompt must end with the context.
func TestAnInterruptEndsThePasswordPrompt(t *testing.T) {
	terminal := openTerminal(t)
	echoes := func() bool {
		state, err := unix.IoctlGetTermios(int(terminal.Fd()), unix.TCGETS)
		return err == nil && state.Lflag&unix.ECHO != 0
	}
	pipe, writer := io.Pipe()
	defer writer.Close()
	for _, input := range []io.Reader{pipe, terminal} {
		ctx, interrupt := context.WithCancel(t.Context())
		c := urfave.NewContext(&urfave.App{Reader: input, ErrWriter: io.Discard}, nil, nil)
		c.Context = ctx
		ended := make(chan error, 1)
		go func() {
			_, err := askPassword(c, "anna")
			ended <- err
		}()
		_ = wait.Until(ctx, time.Millisecond, func() (bool, error) { return input == pipe || !echoes(), nil })
		interrupt()
		select {
		case err := <-ended:
			if !errors.Is(err, context.Canceled) || !echoes() {
				t.Errorf("%T: the error is %v; the terminal echoes: %v", input, err, echoes())
			}
		case <-time.After(5 * time.Second):
			t.Errorf("%T: the prompt still waits", input)
		}
	}
}

// openTerminal returns a pseudo-terminal on which nobody types.
func openTerminal(t *testing.T) *os.File {
	t.Helper()
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { master.Close() })
	number, err := unix.IoctlGetInt(int(master.Fd()), unix.TIOCGPTN)
	if err := errors.Join(err, unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0)); err != nil {
		t.Fatal(err)
	}
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { terminal.Close() })
	return terminal
}

func TestAPasswordIsMeasuredInCharacters(t *testing.T) {
	app := &urfave.App{Flags: usersCommand().Command("set").Flags, Reader: strings.NewReader("漢字漢字\n")}
	app.Action = func(c *urfave.Context) error { return setUser(c, nil, []string{"anna"}) }
	if err := app.Run([]string{"set", "--ask-password"}); ExitCode(err) != exitUsage {
		t.Errorf("got %v, want a usage error", err)
	}
}
