// Package logs bounds what others can make a daemon log, because a full disk stops the database.
// It also bounds how long a daemon waits for its log.
package logs

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

const (
	// Short is the length that fits an address and the reason why a certificate was refused.
	Short = 400

	every = 10 * time.Second
)

// Cut returns the first limit bytes of text, and says how many it has left out.
func Cut(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return fmt.Sprintf("%s... (%d more bytes)", strings.ToValidUTF8(text[:limit], ""), len(text)-limit)
}

// CutList returns the first limit items. A last item, such as "3 more", counts the others.
func CutList(items []string, limit int) []string {
	if len(items) <= limit {
		return items
	}
	return append(items[:limit:limit], fmt.Sprintf("%d more", len(items)-limit))
}

// CutValues returns a logger that cuts the message and each value of a call to limit bytes.
func CutValues(log *slog.Logger, limit int) *slog.Logger {
	return slog.New(cutter{log.Handler(), limit})
}

type cutter struct {
	slog.Handler
	limit int
}

func (c cutter) WithAttrs(a []slog.Attr) slog.Handler { return cutter{c.Handler.WithAttrs(a), c.limit} }
func (c cutter) WithGroup(name string) slog.Handler {
	return cutter{c.Handler.WithGroup(name), c.limit}
}

func (c cutter) Handle(ctx context.Context, r slog.Record) error {
	short := slog.NewRecord(r.Time, r.Level, Cut(r.Message, c.limit), r.PC)
	for a := range r.Attrs {
		if text := a.Value.Resolve().String(); len(text) > c.limit {
			a.Value = slog.StringValue(Cut(text, c.limit))
		}
		short.AddAttrs(a)
	}
	return c.Handler.Handle(ctx, short)
}

// Throttle returns a logger that writes burst lines at once, and then one in 10 s. It drops the
// others. The next line that it writes has their number, as "dropped".
func Throttle(log *slog.Logger, burst int) *slog.Logger {
	return slog.New(throttle{log.Handler(), rate.NewLimiter(rate.Every(every), burst), new(atomic.Int64)})
}

type throttle struct {
	slog.Handler
	lines   *rate.Limiter
	dropped *atomic.Int64
}

func (t throttle) WithAttrs(a []slog.Attr) slog.Handler {
	return throttle{t.Handler.WithAttrs(a), t.lines, t.dropped}
}

func (t throttle) WithGroup(name string) slog.Handler {
	return throttle{t.Handler.WithGroup(name), t.lines, t.dropped}
}

func (t throttle) Handle(ctx context.Context, r slog.Record) error {
	if !t.lines.Allow() {
		t.dropped.Add(1)
		return nil
	}
	if n := t.dropped.Swap(0); n > 0 {
		r = r.Clone()
		r.Add("dropped", n)
	}
	return t.Handler.Handle(ctx, r)
}
