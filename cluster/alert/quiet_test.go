package alert

import (
	"encoding/json"
	"testing"
	"time"
)

// Only a write shows that one of Consul's servers can store nothing.
func TestTheLedgerOfAQuietClusterChangesNowAndThen(t *testing.T) {
	w, versions := newWorld(), map[string]bool{}
	for range 360 {
		expect(t, w.run(10*time.Second))
		encoded, _ := json.Marshal(w.ledger)
		versions[string(encoded)] = true
	}
	if n := len(versions); n < 100 || n > 130 {
		t.Errorf("the ledger had %d versions in an hour, want one for about every 30 s", n)
	}
}
