package certs

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"
)

// Managers that cannot reach each other recover from an expired CA, and can then replace it.
func TestExtendExpiredCA(t *testing.T) {
	alpha := Dir(t.TempDir())
	must(t, alpha.newCA("c1", time.Now().Add(-lifeOfCA-time.Hour)))
	beta := alpha.copyOf(t)
	var extended [][]byte
	for _, d := range []Dir{alpha, beta} {
		if _, err := d.Succession("c1"); err == nil || !strings.Contains(err.Error(), "certs rotate --offline") {
			t.Fatalf("got %v, want an error with the remedy", err)
		}
		for _, want := range []bool{true, false} {
			if did, err := d.ExtendExpiredCA(); did != want || err != nil {
				t.Fatalf("got %v, %v, want %v", did, err, want)
			}
		}
		ca, err := d.CA()
		must(t, err)
		extended = append(extended, ca)
	}
	if !bytes.Equal(extended[0], extended[1]) {
		t.Error("the managers have different certificates of the CA")
	}
	must(t, reissue(t, alpha, beta, "beta", "10.0.0.2"))
	next, err := alpha.Succession("c1")
	must(t, err)
	must(t, beta.Trust(append(next.Old, next.New...), next.Key))
}

// An extension by a clock that is far ahead leaves a CA that is valid at the right time too.
func TestExtendCAWithWrongClock(t *testing.T) {
	d := newCA(t)
	if did, err := d.extendExpiredCA(time.Now().Add(lifeOfCA + time.Hour)); !did || err != nil {
		t.Fatal(did, err)
	}
	must(t, reissue(t, d, d, "alpha", "10.0.0.1"))
}

// One manager extends the CA during an interrupted rotation. Either manager can then complete it.
func TestExtendCADuringRotation(t *testing.T) {
	for _, resumer := range []string{"alpha", "beta"} {
		ca := newCA(t)
		all := map[string]Dir{"alpha": manager(t, ca, "alpha", "10.0.0.1"), "beta": manager(t, ca, "beta", "10.0.0.2")}
		s, err := ca.Succession("c1")
		must(t, err)
		for _, d := range all {
			must(t, d.Trust(slices.Concat(s.Old, s.New), s.Key))
		}
		if did, err := all["beta"].extendExpiredCA(time.Now().Add(lifeOfCA + time.Hour)); !did || err != nil {
			t.Fatal(did, err)
		}
		s, err = all[resumer].Succession("c1")
		must(t, err)
		for name, d := range all {
			if err := d.Trust(slices.Concat(s.Old, s.New), s.Key); err != nil {
				t.Errorf("%s refuses the CAs of %s: %v", name, resumer, err)
			}
		}
	}
}
