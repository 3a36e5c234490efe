package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"
)

// Every user of a host can read command lines, so the token must not have to be on one.
func TestJoinTokenStaysOffTheCommandLine(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("from-file"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		flags []string
		want  string // empty: a usage error
	}{
		{[]string{"--token-file", "-"}, "from-input"},
		{[]string{"--token-file", file}, "from-file"},
		{[]string{"--token", "from-flag"}, "from-flag"},
		{[]string{"--token", "from-flag", "--token-file", file}, ""},
		{[]string{"--token-file", file + ".missing"}, ""},
		{nil, ""},
	} {
		var got string
		app := &urfave.App{Flags: joinCommand().Flags, Reader: strings.NewReader("from-input\nmore\n")}
		app.Action = func(c *urfave.Context) (err error) {
			got, err = joinToken(c)
			return err
		}
		err := app.Run(append([]string{"join"}, c.flags...))
		if got != c.want || (c.want == "") != (ExitCode(err) == exitUsage) {
			t.Errorf("%v: got %q, %v", c.flags, got, err)
		}
	}
}
