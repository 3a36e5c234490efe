package chaos

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/drill/probe"
)

// Action is the kind of a client's operation.
type Action string

// The actions.
const (
	Read   Action = "read"   // read a register into Value; 0 if it was never written
	Write  Action = "write"  // write Arg to a register
	CAS    Action = "cas"    // write Arg if the register holds Old; Swapped is the result
	Append Action = "append" // append Arg to a list, as several rows in one transaction
)

// Outcome is what a client knows about the result of an operation.
type Outcome string

// The outcomes. An Info operation may have taken effect, or may still do so.
const (
	OK   Outcome = "ok"
	Fail Outcome = "fail"
	Info Outcome = "info"
)

// Op is one operation of one client. Times are since the run began, on the
// monotonic clock.
type Op struct {
	Client   string        `json:"client"`
	Node     string        `json:"node"`
	Timeline string        `json:"timeline,omitempty"` // of an acknowledged write
	Window   int64         `json:"window"`             // the time window of its register or list
	Key      string        `json:"key"`
	Action   Action        `json:"action"`
	Arg      int64         `json:"arg,omitempty"`
	Old      int64         `json:"old,omitempty"`
	Value    int64         `json:"value,omitempty"`
	Swapped  bool          `json:"swapped,omitempty"`
	Outcome  Outcome       `json:"outcome"`
	Call     time.Duration `json:"call_ns"`
	Return   time.Duration `json:"return_ns"`
	Err      string        `json:"error,omitempty"`
}

// String formats the operation as one line of a history.
func (o Op) String() string {
	what := ""
	switch {
	case o.Action == Read && o.Outcome == OK:
		what = fmt.Sprintf("-> %d", o.Value)
	case o.Action == CAS && o.Outcome == OK:
		what = fmt.Sprintf("%d for %d -> %t", o.Arg, o.Old, o.Swapped)
	case o.Action == CAS:
		what = fmt.Sprintf("%d for %d", o.Arg, o.Old)
	case o.Action != Read:
		what = fmt.Sprint(o.Arg)
	}
	line := fmt.Sprintf("%10.4fs - %10.4fs  %-4s %s on %s: %s %s %s", o.Call.Seconds(), o.Return.Seconds(), o.Outcome, o.Client, o.Node, o.Action, o.Key, what)
	if o.Timeline != "" {
		line += " timeline " + o.Timeline
	}
	if o.Err != "" {
		line += ": " + o.Err
	}
	return line
}

// changes reports whether the operation may modify the database.
func (o Op) changes() bool { return o.Action != Read }

// acknowledged reports whether the operation is a write that a database has confirmed.
func (o Op) acknowledged() bool {
	return o.Outcome == OK && o.changes() && (o.Action != CAS || o.Swapped)
}

// outcome converts a probe's outcome for the history. An unanswered read counts as failed, because
// it has no effect.
func outcome(a Action, how probe.Outcome) Outcome {
	switch {
	case how == probe.Acknowledged:
		return OK
	case how == probe.Refused || a == Read:
		return Fail
	}
	return Info
}

// history records the operations of all clients. It is safe for concurrent use.
type history struct {
	began time.Time

	mu  sync.Mutex
	ops []Op // in order of completion
}

func (h *history) now() time.Duration { return time.Since(h.began) }

func (h *history) add(o Op) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, o)
}

// all returns the operations completed so far.
func (h *history) all() []Op { return h.since(0) }

// since returns the operations completed after the first n.
func (h *history) since(n int) []Op {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.ops[n:])
}

// inWindows returns the operations in the windows [first, next).
func inWindows(ops []Op, first, next int64) []Op {
	var list []Op
	for _, o := range ops {
		if o.Window >= first && o.Window < next {
			list = append(list, o)
		}
	}
	return list
}

func (h *history) len() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.ops)
}
