package dashboard

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// A curve shows the last two minutes, in a box of curvePoints by curveHeight.
const (
	curvePoints = 60
	curveEvery  = 2 * time.Second
	curveHeight = 20
)

// curves are the recent lags of the nodes. A value is never changed, so frames can share it.
type curves struct {
	at     time.Time
	values map[string][]int64 // oldest first
}

// with returns the curves with the lags of s, if a new point is due.
func (c curves) with(s State) curves {
	if s.At.Sub(c.at) < curveEvery*9/10 {
		return c
	}
	next := curves{s.At, map[string][]int64{}}
	add := func(name string, value int64) {
		old := c.values[name]
		next.values[name] = append(slices.Clone(old[max(0, len(old)+1-curvePoints):]), value)
	}
	for _, n := range s.Nodes {
		lag, _ := s.Lag(n)
		add("wal "+n.Name, lag)
		add("files "+n.Name, int64(s.FilesLag(n).Changes))
	}
	return next
}

// points returns a curve for an SVG polyline. Its top is at least floor, so that a small lag looks
// small.
func (c curves) points(name string, floor int64) string {
	values := c.values[name]
	top := slices.Max(append([]int64{floor}, values...))
	var b strings.Builder
	for i, v := range values {
		fmt.Fprintf(&b, "%d,%d ", curvePoints-len(values)+i, curveHeight-1-v*(curveHeight-2)/top)
	}
	return b.String()
}
