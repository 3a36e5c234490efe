package cli

import (
	"io"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"
)

// The standard parser takes such a flag for an argument, so each command must call parseArgs.
func TestEveryCommandReadsFlagsAfterItsArguments(t *testing.T) {
	var try func(path []string, commands []*urfave.Command)
	try = func(path []string, commands []*urfave.Command) {
		for _, c := range commands {
			if c.Hidden || c.Name == "dev" {
				continue
			}
			line := append(path[:len(path):len(path)], c.Name)
			if len(c.Subcommands) > 0 {
				try(line, c.Subcommands)
				continue
			}
			var output strings.Builder // 'cluster check' prints its errors
			app := App()
			app.Writer, app.ErrWriter = &output, io.Discard
			err := app.RunContext(t.Context(), append(line, "alpha", "--colour"))
			if err == nil || !strings.Contains(err.Error()+output.String(), "there is no flag --colour") {
				t.Errorf("%s: %v", line[3:], err)
			}
		}
	}
	try([]string{"understudy", "--root", t.TempDir()}, App().Commands)
}
