package alert

import (
	"encoding/json"
	"testing"
	"time"
)

// Only a write shows that one of Consul's servers can store nothing.
func TestTheLedgerOfAQuietClusterChangesNowAndThen(t *testing.T) {
	w, versions := newWorld(), map[string]bool{}
	for range 60 {
		expect(t, w.run(time.Minute))
		encoded, _ := json.Marshal(w.ledger)
		versions[string(encoded)] = true
	}
	if n := len(versions); n < 10 || n > 20 {
		t.Errorf("the ledger had %d versions in an hour, want one for about every five minutes", n)
	}
}
