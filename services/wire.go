package services

import "syscall"

// Request is one line that a client sends to a node's init. The init sends one Response, with two
// special cases:
//
// OpWatch gets one Event for each unit and then one for each change, without end.
//
// OpInhibit gets its Response when the node starts to shut down. The shutdown then waits until the
// client closes the connection.
type Request struct {
	Op     Op             `json:"op"`
	Unit   string         `json:"unit,omitempty"`
	Signal syscall.Signal `json:"signal,omitempty"` // for OpKill
}

// Op is an operation of a node's init.
type Op string

// The operations.
const (
	OpStart    Op = "start"
	OpStop     Op = "stop"
	OpKill     Op = "kill"
	OpState    Op = "state"
	OpStates   Op = "states" // of all known units
	OpEnable   Op = "enable"
	OpDisable  Op = "disable"
	OpReload   Op = "reload"   // check all unit files
	OpShutdown Op = "shutdown" // stop everything in order and exit
	OpWatch    Op = "watch"
	OpInhibit  Op = "inhibit" // get notice of a shutdown, and delay it
)

// Response answers a Request.
type Response struct {
	Code   Code             `json:"code,omitempty"`
	Error  string           `json:"error,omitempty"`
	State  State            `json:"state,omitzero"`
	States map[string]State `json:"states,omitempty"`
}

// Code identifies the kind of an error across the socket.
type Code string

// The error codes.
const (
	CodeOK      Code = ""
	CodeUnknown Code = "unknown-unit" // ErrUnknownUnit
	CodeFailed  Code = "failed"       // ErrFailed
	CodeOther   Code = "other"
)

// Event is one line of OpWatch.
type Event struct {
	Unit  string `json:"unit"`
	State State  `json:"state"`
}
