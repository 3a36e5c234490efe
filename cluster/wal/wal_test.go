package wal

import (
	"strings"
	"testing"
)

func TestFork(t *testing.T) {
	line := History{{1, 100}, {2, 200}}
	for name, c := range map[string]struct {
		other History
		at    Position
		want  Position
	}{
		"an ancestor":              {nil, Position{1, 90}, Position{1, 90}},
		"too far on an old one":    {nil, Position{1, 130}, Position{1, 100}},
		"another second timeline":  {History{{1, 80}}, Position{2, 150}, Position{1, 80}},
		"another third timeline":   {History{{1, 100}, {2, 150}}, Position{50, 300}, Position{2, 150}},
		"beyond the end of second": {History{{1, 100}}, Position{2, 250}, Position{2, 200}},
		"the same history":         {line, Position{3, 400}, Position{3, 400}},
	} {
		if got := line.Fork(3, c.other, c.at); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

func TestParseHistoryQuotesNothing(t *testing.T) {
	for _, line := range []string{"secret", "secret 0/1", "2 secret"} {
		_, err := ParseHistory("1\t0/1\tended\n" + line)
		if err == nil || strings.Contains(err.Error(), "secret") || !strings.Contains(err.Error(), "line 2") {
			t.Errorf("%q: got %v, want an error that names only the line's number", line, err)
		}
	}
}
