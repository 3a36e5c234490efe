// Package cli implements the understudy command: its flags, output and exit codes.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cli/lateflags"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
)

// The exit codes. Zero is success.
const (
	exitFailed   = 1
	exitUsage    = 2
	exitNoActive = 3
	exitTimeout  = 4
)

var errNoActive = errors.New("the cluster has no active node")

// usageError marks an invalid command line.
type usageError struct{ error }

func (u usageError) Unwrap() error { return u.error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// usageWithHelp is usagef with a reference to the help of the command.
func usageWithHelp(c *urfave.Context, format string, args ...any) error {
	return usagef("%w; see '%s --help'", fmt.Errorf(format, args...), c.Command.HelpName)
}

// ExitCode returns the exit code of a command that returned err.
func ExitCode(err error) int {
	var usage usageError
	var coded urfave.ExitCoder
	switch {
	case err == nil:
		return 0
	case errors.As(err, &usage), errors.Is(err, membership.ErrUsage), errors.Is(err, certs.ErrMistyped):
		return exitUsage
	case errors.Is(err, errNoActive):
		return exitNoActive
	case errors.Is(err, context.DeadlineExceeded):
		return exitTimeout
	case errors.As(err, &coded):
		return coded.ExitCode()
	}
	return exitFailed
}

// App returns the understudy command with all its subcommands.
func App() *urfave.App {
	app := &urfave.App{
		Name:                 "understudy",
		Usage:                "fail over PostgreSQL, files and services as one, from an active node to a hot standby",
		Version:              node.Version,
		EnableBashCompletion: true,
		Suggest:              true,
		HideHelpCommand:      true,
		// An option's value may contain commas.
		DisableSliceFlagSeparator: true,
		Flags: []urfave.Flag{
			&urfave.StringFlag{Name: "root", Value: "/", EnvVars: []string{"UNDERSTUDY_ROOT"},
				Usage: "act on the node whose files are under `DIR`"},
		},
		Commands: []*urfave.Command{clusterCommand(), filesCommand(), configCommand(), divergenceCommand(), certsCommand(),
			backupCommand(), restoreCommand(), snapshotCommand(), jobsCommand(),
			postgresCommand(), doctorCommand(), logsCommand(), alertsCommand(), usersCommand(), profilesCommand(),
			haproxyCommand(), permissionsCommand(), waitForAddressCommand(), dev.Commands()},
		ErrWriter: textWriter{os.Stderr},
		// main prints the error, once.
		ExitErrHandler: func(*urfave.Context, error) {},
		OnUsageError:   onUsageError,
		Action:         unknownCommand,
	}
	app.Setup()
	everyCommand(app.Commands, func(c *urfave.Command) {
		c.OnUsageError = onUsageError
		if len(c.Subcommands) > 0 && c.Action == nil {
			c.Action = unknownCommand
		}
	})
	return app
}

func everyCommand(list []*urfave.Command, f func(*urfave.Command)) {
	for _, c := range list {
		f(c)
		everyCommand(c.Subcommands, f)
	}
}

func onUsageError(c *urfave.Context, err error, _ bool) error {
	return usageWithHelp(c, "%w", err)
}

// unknownCommand rejects an unknown subcommand. Without a subcommand it prints the help.
func unknownCommand(c *urfave.Context) error {
	if c.Args().Present() {
		return usageWithHelp(c, "there is no command %q", c.Args().First())
	}
	if c.Command.HelpName == "" || len(c.Lineage()) <= 2 {
		return urfave.ShowAppHelp(c)
	}
	return urfave.ShowSubcommandHelp(c)
}

// parseArgs returns the command's arguments, or a usage error. Flags may follow the arguments.
func parseArgs(c *urfave.Context) ([]string, error) {
	args, err := lateflags.Args(c)
	if err != nil {
		return nil, usageWithHelp(c, "%w", err)
	}
	return args, nil
}

// exactArgs returns one argument for each name, or a usage error.
func exactArgs(c *urfave.Context, names ...string) ([]string, error) {
	args, err := parseArgs(c)
	if err != nil {
		return nil, err
	}
	usage := strings.Join(append([]string{c.Command.HelpName}, names...), " ")
	if len(args) < len(names) {
		return nil, usagef("%s is missing: %s", names[len(args)], usage)
	}
	if len(args) > len(names) {
		return nil, usagef("unexpected argument %q after '%s'; put a value that has spaces in quotes", args[len(names)], usage)
	}
	return args, nil
}

// out returns the standard output for text. Data, which must stay as it is, goes to c.App.Writer.
func out(c *urfave.Context) io.Writer { return textWriter{c.App.Writer} }

// warnf prints a warning on the standard error.
func warnf(c *urfave.Context, format string, args ...any) {
	fmt.Fprintln(c.App.ErrWriter, "warning:", fmt.Sprintf(format, args...))
}
