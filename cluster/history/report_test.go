package history

import (
	"flag"
	"os"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"
)

var update = flag.Bool("update", false, "rewrite testdata/reports.txt")

func TestReportText(t *testing.T) {
	list := changes(t, recorded(t))
	killed := changeTo(t, list, 4)
	writable, _ := killed.At(Writable)
	rewound := []Return{{Node: "node1", How: "rewind", Began: writable, Standby: writable.Add(time.Second)}}
	list = append(list,
		killed.WithStep("fault", "node1", killed.Steps[0].At.Add(-20*time.Millisecond)).
			WithStep("first write", "node2", writable.Add(5*time.Millisecond)),
		Change{Epoch: 9, From: "node1", Why: "node1 lost the lock", Returns: rewound,
			Attempts: []Attempt{{Epoch: 8, Winner: "node2", Reason: "furthest"}}})
	var reports []string
	for _, c := range list {
		reports = append(reports, c.Report(time.UTC).String())
	}
	got := strings.Join(reports, "\n")
	const golden = "testdata/reports.txt"
	if *update {
		if err := os.WriteFile(golden, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("the text differs from %s; run with -update if that is intended:\n%s", golden, got)
	}
	for line := range strings.SplitSeq(got, "\n") {
		if n := utf8.RuneCountInString(line); n > lineWidth {
			t.Errorf("got %d columns, want at most %d: %s", n, lineWidth, line)
		}
	}
}

// A node whose clock is behind can record a step before the previous one, or before the first.
func TestBarsOfStepsOutOfOrder(t *testing.T) {
	var got [][2]float64
	for _, b := range bars([]Step{{}, {SinceMs: -30}, {SinceMs: 50}, {SinceMs: 25}, {SinceMs: 100}}, time.UTC) {
		got = append(got, [2]float64{b.From, b.To})
	}
	if want := [][2]float64{{0, 0}, {0, 0}, {0, 0.5}, {0.25, 0.25}, {0.5, 1}}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestWrap(t *testing.T) {
	for text, want := range map[string][]string{
		"one two":            {"one two"},
		"12345 789":          {"12345 789"},
		"one two three four": {"one two", "  three", "  four"},
		"a unbreakable-word": {"a", "  unbreakable-word"},
	} {
		if got := wrap(text, 9); !slices.Equal(got, want) {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}

func TestASightingNamesEachNodeOnce(t *testing.T) {
	got := mergeSightings([]Sighting{{Node: "a", What: "x"}, {Node: "b", What: "x"}, {Node: "a", What: "x"}, {Node: "b", What: "x"}})
	if len(got) != 1 || got[0].Node != "a, b" {
		t.Errorf("got %v", got)
	}
}
