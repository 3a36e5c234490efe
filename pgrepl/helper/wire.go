// Package helper runs the operations that only PostgreSQL's system user may perform: writing its
// configuration, signaling its processes, and cloning, rewinding and exporting its data directory.
// Daemons without those rights call the helper over a Unix socket, with a verb from a fixed list.
// The helper reads all paths from the host's configuration. Only the session for a standby's backup
// names its own.
//
// Only the socket's owner and mode control access. Each call uses its own connection: one request,
// any number of progress lines, and one answer. A caller cancels by closing its half of the
// connection. The helper then stops the work, as it does when the caller dies.
package helper

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/understudy-ha/understudy/pgrepl"
)

// ErrUnreachable means that the helper did not answer. The call may or may not have taken effect.
var ErrUnreachable = errors.New("postgres-helper does not answer")

// verbBackupSession is the one verb without a response. Its connection becomes a stream.
const verbBackupSession = "backup-session"

type request struct {
	Verb string          `json:"verb"`
	Args json.RawMessage `json:"args,omitempty"`
}

// response is a line of progress, or, with Done, the answer.
type response struct {
	Progress string          `json:"progress,omitempty"`
	Done     bool            `json:"done,omitempty"`
	Result   json.RawMessage `json:"result,omitempty"`
	Error    string          `json:"error,omitempty"`
	Kinds    []string        `json:"kinds,omitempty"` // keys of kinds that the error wraps
}

// kinds names the errors that errors.Is still recognizes after they have crossed the socket.
var kinds = map[string]error{
	"not-running":  pgrepl.ErrNotRunning,
	"starting":     pgrepl.ErrStarting,
	"stopping":     pgrepl.ErrStopping,
	"running":      pgrepl.ErrRunning,
	"standby":      pgrepl.ErrStandby,
	"not-standby":  pgrepl.ErrNotStandby,
	"overridden":   pgrepl.ErrOverridden,
	"rewinding":    pgrepl.ErrRewinding,
	"busy":         pgrepl.ErrBusy,
	"no-space":     pgrepl.ErrNoSpace,
	"recovering":   pgrepl.ErrRecovering,
	"not-diverged": pgrepl.ErrNotDiverged,
	"no-source":    pgrepl.ErrNoSource,
	"damaged-wal":  pgrepl.ErrDamagedWAL,
	"foreign":      pgrepl.ErrForeign,
	"canceled":     context.Canceled,
	"deadline":     context.DeadlineExceeded,
}

func kindsOf(err error) (names []string) {
	for name, kind := range kinds {
		if errors.Is(err, kind) {
			names = append(names, name)
		}
	}
	return names
}

// remote is an error that the helper returned.
type remote struct {
	text  string
	kinds []string
}

func (r *remote) Error() string { return r.text }

func (r *remote) Unwrap() (wrapped []error) {
	for _, k := range r.kinds {
		if err := kinds[k]; err != nil {
			wrapped = append(wrapped, err)
		}
	}
	return wrapped
}
