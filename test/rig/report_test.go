package rig

import (
	"testing"
	"time"
)

func TestMillis(t *testing.T) {
	for d, want := range map[time.Duration]string{
		0: "0 ms", 1499 * time.Microsecond: "1 ms", 9999 * time.Millisecond: "9999 ms", 12345 * time.Millisecond: "12.3 s",
	} {
		if got := Millis(d); got != want {
			t.Errorf("%v: got %s, want %s", d, got, want)
		}
	}
}
