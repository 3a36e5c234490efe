// Package wal describes positions and timelines in PostgreSQL's write-ahead log.
package wal

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// LSN is a position in PostgreSQL's write-ahead log, in bytes.
type LSN uint64

// String returns PostgreSQL's notation, such as 0/3000060.
func (l LSN) String() string { return fmt.Sprintf("%X/%X", uint32(l>>32), uint32(l)) }

// IsWithinPage reports whether l is not at the boundary of a WAL page, whatever their size.
// PostgreSQL flushes whole pages or whole records, so such a flush position is the end of a record.
func (l LSN) IsWithinPage() bool { return l%minPageSize != 0 }

const minPageSize = 1 << 10

// ParseLSN reads PostgreSQL's notation.
func ParseLSN(s string) (LSN, error) {
	hi, lo, ok := strings.Cut(s, "/")
	h, err1 := strconv.ParseUint(hi, 16, 32)
	l, err2 := strconv.ParseUint(lo, 16, 32)
	if !ok || err1 != nil || err2 != nil {
		return 0, fmt.Errorf("parse LSN: %q is not of the form 0/3000060", s)
	}
	return LSN(h<<32 | l), nil
}

// MarshalText writes PostgreSQL's notation.
func (l LSN) MarshalText() ([]byte, error) { return []byte(l.String()), nil }

// UnmarshalText reads PostgreSQL's notation.
func (l *LSN) UnmarshalText(b []byte) error {
	v, err := ParseLSN(string(b))
	*l = v
	return err
}

// Timeline is a PostgreSQL timeline ID. It grows with every promotion.
type Timeline uint32

// HistoryFile returns the name of the timeline's history file.
func (t Timeline) HistoryFile() string { return fmt.Sprintf("%08X.history", uint32(t)) }

// Position is the durable end of a data directory's WAL. LSNs on different timelines can only be
// compared with the history of the later timeline.
type Position struct {
	Timeline Timeline `json:"timeline"`
	LSN      LSN      `json:"lsn"`
}

func (p Position) String() string { return fmt.Sprintf("%s on timeline %d", p.LSN, p.Timeline) }

// Fork is one entry of a timeline history: Timeline ended at LSN, and the next one began there.
type Fork struct {
	Timeline Timeline `json:"timeline"`
	LSN      LSN      `json:"lsn"`
}

// History lists the ancestors of a timeline, oldest first. Timeline 1 has none.
type History []Fork

// ParseHistory reads a timeline history file, as PostgreSQL writes it in
// pg_wal/0000000N.history and sends it for TIMELINE_HISTORY. The error quotes nothing, because
// the file may be a link to a secret.
func ParseHistory(text string) (History, error) {
	var h History
	for i, line := range strings.Split(text, "\n") {
		f := strings.Fields(line)
		if len(f) == 0 || strings.HasPrefix(f[0], "#") {
			continue
		}
		f = append(f, "") // the LSN may be missing
		tl, err1 := strconv.ParseUint(f[0], 10, 32)
		lsn, err2 := ParseLSN(f[1])
		if err1 != nil || err2 != nil {
			return nil, fmt.Errorf("parse timeline history: line %d does not begin with a timeline and an LSN", i+1)
		}
		h = append(h, Fork{Timeline(tl), lsn})
	}
	return h, nil
}

// Contains reports whether p is on the timeline tip or in its history h. A data directory at p can
// then follow tip by replaying WAL. Otherwise it has diverged, and must be rewound or cloned.
func (h History) Contains(tip Timeline, p Position) bool {
	if p.Timeline == tip {
		return true
	}
	for _, f := range h {
		if f.Timeline == p.Timeline {
			return p.LSN <= f.LSN
		}
	}
	return false
}

// IsAncestor is like Contains, but also checks the directory's own history. It detects timelines
// that have the same number but began at different LSNs.
func (h History) IsAncestor(tip Timeline, p Position, own History) bool {
	if !h.Contains(tip, p) {
		return false
	}
	if len(own) == 0 || len(h) == 0 {
		return true // timeline 1, or unknown history
	}
	return own[len(own)-1].LSN == h.Start(p.Timeline)
}

// Start returns the LSN at which timeline tl of this history began.
func (h History) Start(tl Timeline) (begun LSN) {
	for _, f := range h {
		if f.Timeline == tl {
			break
		}
		begun = f.LSN
	}
	return begun
}

// Fork returns the last position that two histories share. h leads to the timeline tip, and other
// leads to p.
func (h History) Fork(tip Timeline, other History, p Position) Position {
	ours := append(slices.Clone(h), Fork{tip, ^LSN(0)})
	theirs := append(slices.Clone(other), Fork{p.Timeline, p.LSN})
	var at Position
	for i := range min(len(ours), len(theirs)) {
		if ours[i].Timeline != theirs[i].Timeline {
			break
		}
		at = Position{ours[i].Timeline, min(ours[i].LSN, theirs[i].LSN)}
		if ours[i].LSN != theirs[i].LSN {
			break
		}
	}
	return at
}
