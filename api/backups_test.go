package api_test

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
)

// echoSessions opens backup sessions that return what they get.
type echoSessions struct{ api.Backups }

func (echoSessions) BackupSession(context.Context) (io.ReadWriteCloser, error) {
	session, program := net.Pipe()
	go io.Copy(program, program)
	return session, nil
}

func TestBackupSessionEndsWithTheMembership(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(*service, *testing.T)
		ends      bool
	}{
		"no change": {func(*service, *testing.T) {}, false},
		"removal":   {(*service).remove, true},
		"new CA":    {(*service).replaceCA, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := serve(t, active(), admitter{})
			session, err := clientOf(t, s.dirs["n2"]).BackupSession(t.Context(), s.self)
			must(t, err)
			defer session.Close()
			echo := func() error {
				_, err := io.WriteString(session, "x")
				if err == nil {
					_, err = session.Read(make([]byte, 1))
				}
				return err
			}
			must(t, echo())
			c.meanwhile(s, t)
			for end := time.Now().Add(3 * time.Second); err == nil && time.Now().Before(end); err = echo() {
				time.Sleep(50 * time.Millisecond)
			}
			if ended := err != nil; ended != c.ends {
				t.Errorf("the session has ended: %v, want %v (%v)", ended, c.ends, err)
			}
		})
	}
}

// backup-runner keeps an idle connection from its last request.
func TestBackupSessionOpensAfterANewCA(t *testing.T) {
	t.Parallel()
	s := serve(t, active(), admitter{})
	member := clientOf(t, s.dirs["n2"])
	must(t, member.Ping(t.Context(), s.self))
	s.replaceCA(t)
	session, err := member.BackupSession(t.Context(), s.self)
	must(t, err)
	must(t, session.Close())
}
