package monitor

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/node"
)

func TestADeletedPolkitRuleIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Log: slog.New(slog.DiscardHandler)}}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	denied := errors.New("Interactive authentication required")
	answers := []error{denied, nil, denied, denied, nil, nil}
	var before []bool // each request
	v.watchPolkit(ctx, 1, func(context.Context, string) error {
		if before = append(before, v.unitsRefused.Load()); len(before) == len(answers) {
			cancel()
		}
		return answers[len(before)-1]
	})
	if want := []bool{false, false, false, false, true, false}; !slices.Equal(before, want) {
		t.Errorf("got %v, want %v", before, want)
	}
}
