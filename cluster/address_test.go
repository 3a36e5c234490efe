package cluster

import (
	"fmt"
	"reflect"
	"testing"
	"time"
)

func TestAddressClaim(t *testing.T) {
	now := time.Unix(100, 0)
	soon, full := now.Add(time.Second), now.Add(2*time.Second)
	for name, c := range map[string]struct {
		o    AddressObservation
		want AddressClaim
	}{
		"a standby":              {AddressObservation{State: Standby}, AddressClaim{}},
		"elected":                {AddressObservation{State: Promoting}, AddressClaim{}},
		"has the lock":           {AddressObservation{State: Promoting, LeaseUntil: soon}, AddressClaim{Until: soon, Lease: true}},
		"active":                 {AddressObservation{State: Active, LeaseUntil: soon}, AddressClaim{Until: soon, Lease: true}},
		"the lease has ended":    {AddressObservation{State: Active, LeaseUntil: now}, AddressClaim{}},
		"fenced, with the lock":  {AddressObservation{State: Fenced, LeaseUntil: soon}, AddressClaim{}},
		"paused":                 {AddressObservation{State: Active, LeaseUntil: soon, Unfenced: true}, AddressClaim{Until: full, Lease: true}},
		"paused without a lease": {AddressObservation{State: Paused, Unfenced: true}, AddressClaim{Until: full}},
		"paused and stopped":     {AddressObservation{State: Paused}, AddressClaim{}},
		"its partner is down":    {AddressObservation{State: ActiveMinority, Unfenced: true, Uncontested: true}, AddressClaim{Until: full, Uncontested: true}},
		"serves a minority":      {AddressObservation{State: ActiveMinority, Unfenced: true}, AddressClaim{Until: full}},
	} {
		c.o.Now, c.o.Lifetime = now, 2*time.Second
		if got := c.o.Claim(); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: %+v, want %+v", name, got, c.want)
		}
	}
}

func TestOnlyALeaseOverrulesManagers(t *testing.T) {
	lease := Lease{Left: time.Second, Longest: 10 * time.Second}
	if lease.OverrulesManagers(9 * time.Second) {
		t.Error("the former active node may still have its lease")
	}
	if !lease.OverrulesManagers(11 * time.Second) {
		t.Error("the active node still waits, although every earlier lease has ended")
	}
	if (Lease{}).OverrulesManagers(time.Hour) {
		t.Error("a node without a lease takes the address")
	}
}

func TestAddressChanges(t *testing.T) {
	free, held, refused := AddressReport{Address: "X"}, AddressReport{Address: "X", Held: true}, AddressReport{Address: "X", Problem: "taken"}
	for _, c := range []struct {
		before, after AddressReport
		want          string
	}{
		{AddressReport{}, free, "[]"},
		{refused, refused, "[]"},
		{free, held, "[a holds the address X]"},
		{held, free, "[a no longer holds the address X]"},
		{free, refused, "[a has a problem with the address X: taken]"},
		{refused, free, "[a no longer has a problem with the address X]"},
	} {
		if got := fmt.Sprint(c.after.Changes("a", c.before)); got != c.want {
			t.Errorf("%+v to %+v: %s, want %s", c.before, c.after, got, c.want)
		}
	}
}

func TestSumUpAddress(t *testing.T) {
	for _, c := range []struct {
		a, b AddressReport // b is active
		want string
	}{
		{AddressReport{}, AddressReport{}, "<nil>"},
		{AddressReport{Address: "X"}, AddressReport{Address: "X", Held: true}, "&{X [b] []}"},
		{AddressReport{Address: "X"}, AddressReport{Address: "X", Problem: "taken"}, "&{X [] [b: taken]}"},
		{AddressReport{Address: "Y"}, AddressReport{Address: "X", Held: true}, "&{X [b] [a: its understudy.yaml lacks 'address: X', which b has]}"},
		{AddressReport{Address: "X"}, AddressReport{}, "&{X [] [b: its understudy.yaml lacks 'address: X', which a has]}"},
	} {
		if got := fmt.Sprint(SumUpAddress(map[string]AddressReport{"a": c.a, "b": c.b}, "b")); got != c.want {
			t.Errorf("%+v and %+v: %s, want %s", c.a, c.b, got, c.want)
		}
	}
}

func TestOnlyTheElectedNodeOfTwoVotersIsUncontested(t *testing.T) {
	v := View{Nodes: map[string]Node{"a": {Kind: Manager}, "b": {Kind: Manager}, "r": {Kind: Runner}}}
	v.Elected.Node = "a"
	if !v.IsUncontested("a") || v.IsUncontested("b") {
		t.Errorf("a: %t, b: %t, want only a", v.IsUncontested("a"), v.IsUncontested("b"))
	}
	if v.Nodes["w"] = (Node{Kind: Witness}); v.IsUncontested("a") {
		t.Error("a is uncontested, although b and the witness can elect b")
	}
}
