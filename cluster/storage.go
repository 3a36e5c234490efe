package cluster

import "time"

// A disk is full below fullBelow free bytes, which is four WAL segments. PostgreSQL crashes when it
// cannot write WAL, and even a clean shutdown writes some. The disk stays full until roomFrom bytes
// are free, so that the space that PostgreSQL frees when it stops does not cause flapping.
const (
	fullBelow = 64 << 20
	roomFrom  = 128 << 20
)

// IsFull reports whether a disk with that many free bytes is full. wasFull is the previous result.
func IsFull(free int64, wasFull bool) bool {
	if wasFull {
		return free < roomFrom
	}
	return free < fullBelow
}

// FullHint is part of the storage check's output if the disk is full.
const FullHint = "is full"

// HangHint is part of the storage check's output if its write has not ended. That write also waits
// while postgres-helper does not answer.
const HangHint = "a write has not ended"

// MountHint is part of the storage check's output if the folder of the data directory is missing.
const MountHint = "is the right disk mounted?"

// StorageReport is the file storage.json in the run directory. It holds check-runner's latest
// result for the database's disk.
type StorageReport struct {
	Problem string    `json:"problem,omitempty"` // empty if the disk is writable and has space
	At      time.Time `json:"at"`
}
