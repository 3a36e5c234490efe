package pgbackrest

import (
	"context"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"sync"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// SessionVersion changes when Serve no longer works with the standbys of an earlier release.
const SessionVersion = "2"

// dataDirRequest is the line that Begin sends.
const dataDirRequest = "data-directory\n"

// Sessions serves the standbys on the primary's host.
type Sessions struct {
	User  command.Runner // PostgreSQL's
	Local Server

	running sync.Map // from a session's channel, which closes at its end, to its cancel function
}

// Serve runs pgBackRest on the primary's host for a standby that takes a backup. line is the
// command that ssh would get, and conn carries pgBackRest's own protocol. It also answers
// Begin.
func (s *Sessions) Serve(ctx context.Context, line string, conn *os.File) error {
	if line == dataDirRequest {
		s.endAll()
		_, err := fmt.Fprintln(conn, s.Local.DataDir)
		return err
	}
	argv, err := remoteCommand(s.Local, line)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan struct{})
	defer close(ended)
	s.running.Store(ended, cancel)
	defer s.running.Delete(ended)
	_, err = s.User.Run(ctx, command.Op{Label: "serve a backup", Argv: argv, Env: pinned.Env(), In: conn, Out: conn})
	return err
}

// endAll returns when the running sessions have ended, and so have released pgBackRest's lock.
func (s *Sessions) endAll() {
	for ended, cancel := range s.running.Range {
		cancel.(context.CancelFunc)()
		<-ended.(chan struct{})
	}
}

var (
	commandWord = regexp.MustCompile(`(?:"[^"]*"|\S)+`)
	ownOption   = regexp.MustCompile(`^--(no-config$|(lock-path|pg1-(path|socket-path|port|user))=)`)

	// The other options depend on pgBackRest's version. None names a path, a server or a program.
	plainOption     = regexp.MustCompile(`^--[a-z0-9-]+(=[\w.-]+)?$`)
	forbiddenOption = regexp.MustCompile(`^--(pg|db|repo\d|cmd|config)`)
)

// remoteCommand returns the command for a standby's line. It replaces the options that locate the
// server with those of local.
func remoteCommand(local Server, line string) ([]string, error) {
	words := commandWord.FindAllString(line, -1)
	if len(words) < 2 || words[len(words)-1] != "backup:remote" {
		return nil, fmt.Errorf("%q is not pgBackRest's command for a backup", line)
	}
	options := slices.DeleteFunc(words[1:len(words)-1], ownOption.MatchString)
	for _, option := range options {
		if !plainOption.MatchString(option) || forbiddenOption.MatchString(option) {
			return nil, fmt.Errorf("a standby may not pass %q to pgBackRest", option)
		}
	}
	own := []string{Program, "--no-config", "--lock-path=" + local.lockDir()}
	return slices.Concat(own, local.options(1), options, []string{"backup:remote"}), nil
}

// dataDirReply matches a path that stays one word in pgBackRest's command for ssh.
var dataDirReply = regexp.MustCompile(`^(/[^"[:cntrl:]]*)\n$`)

// Begin announces a backup to the host that serves a new session, and returns its data directory.
// That host first ends the sessions of former backups. A standby that has frozen or lost power
// would otherwise keep pgBackRest's lock there.
func Begin(session io.ReadWriter) (string, error) {
	if _, err := io.WriteString(session, dataDirRequest); err != nil {
		return "", err
	}
	const longestPath = 4096
	reply, err := io.ReadAll(io.LimitReader(session, longestPath))
	if err != nil {
		return "", err
	}
	m := dataDirReply.FindSubmatch(reply)
	if m == nil {
		return "", fmt.Errorf("the reply %q is not a path; see the log of understudy-postgres-helper there", reply)
	}
	return string(m[1]), nil
}
