package cluster

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Two managers never create the same timeline in a minority, whichever timelines they start from.
// They also avoid the majority's next timelines and their own earlier ones. This still holds after
// one of them is removed.
func TestTimelinesToSkip(t *testing.T) {
	v := trio()
	of := map[wal.Timeline]string{}
	checkSkips(t, v, of)
	delete(v.Nodes, "b")
	v.Removed = map[string]Tombstone{"b": {}}
	checkSkips(t, v, of)
}

func checkSkips(t *testing.T, v View, of map[wal.Timeline]string) {
	t.Helper()
	for _, node := range v.Managers() {
		made := wal.Timeline(0)
		for on := range wal.Timeline(200) {
			next := on + wal.Timeline(v.TimelinesToSkip(node, on, 0)) + 1
			if by := of[next]; next <= on+TimelineGap || !IsMinorityTimeline(next, on) || by != "" && by != node {
				t.Fatalf("%s makes timeline %d from %d, as %q does", node, next, on, by)
			}
			of[next] = node
			if again := on + wal.Timeline(v.TimelinesToSkip(node, on, made)) + 1; again <= made || again > made+on+200 {
				t.Fatalf("%s makes timeline %d from %d after %d", node, again, on, made)
			} else {
				made = again
			}
		}
	}
}
