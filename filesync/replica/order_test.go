package replica

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// follower is a node that has the file "old", and receives announcements from its peer b.
type follower struct {
	*Replica
	t       *testing.T
	now     time.Time
	counter uint64
	started Step
}

// do plays one event: +NAME, ~NAME and -NAME announce a file, its unconfirmed removal and its
// deletion. The others are what happens on this node.
func (f *follower) do(event string) {
	verb, name, _ := strings.Cut(event, ":")
	switch verb {
	case "start":
		f.started = f.Decide(name)
	case "finish":
		f.Put(f.started.New, f.now)
	case "fetch":
		f.Put(f.Decide(name).New, f.now)
	case "outdated", "unwritable":
		f.NoteFailure(name, verb == "unwritable", f.now)
	case "minute":
		f.now = f.now.Add(stuckFor)
		f.ExpireBacklogs(f.now)
	case "promote":
		f.SetActive("a")
	case "offline", "online":
		f.Peer("b").SetReady(verb == "online")
	case "stays", "goes":
		if goes := f.Decide("old").New != nil; goes != (verb == "goes") {
			f.t.Errorf("after %d announcements, want that the old file %s", f.counter, verb)
		}
	default:
		f.counter++
		e := fileAt(f.counter, event+strings.Repeat("x", int(f.counter)))
		e.Name, e.State = event[1:], map[byte]State{'+': Present, '~': Removing, '-': Deleted}[event[0]]
		f.Peer("b").Receive(e, f.now)
	}
}

func TestTheOrderOfRemovals(t *testing.T) {
	for name, events := range map[string]string{
		"a quiet folder":      "-old goes",
		"a compaction":        "+new -old stays minute stays fetch:new goes",
		"a change":            "+doc fetch:doc +doc -old stays fetch:doc goes",
		"later uploads":       "+new -old +later fetch:new goes",
		"a growing log":       "+log start:log +log -old +log finish stays start:log +log finish goes",
		"two compactions":     "+p2 -old ~p2 stays +p3 -p2 stays +later fetch:p3 goes",
		"short-lived files":   "+t1 -old +t2 -t1 stays +t3 -t2 goes",
		"a hold":              "+new -old ~new stays minute goes",
		"a full disk":         "+new -old stays unwritable:new goes",
		"rewritten in place":  "+db -old outdated:db +db stays minute outdated:db goes",
		"a slow second try":   "+db -old outdated:db +db minute stays",
		"a lost connection":   "+new -old outdated:new offline minute online outdated:new stays",
		"a failover":          "+new -old offline promote stays online stays fetch:new goes",
		"a missing directory": "+dir/new -old goes",
	} {
		t.Run(name, func(t *testing.T) {
			f := &follower{Replica: activeWithPeer(&Entry{Name: "x"}), t: t, now: time.Unix(1, 0)}
			f.SetActive("b")
			for event := range strings.FieldsSeq("+old fetch:old " + events) {
				f.do(event)
			}
		})
	}
}

// mv current old; mv staging current. The first file arrives in the middle of a round.
func TestARemovalWaitsForTheEndOfARotation(t *testing.T) {
	r, now := activeWithPeer(&Entry{Name: "x"}), time.Time{}
	r.SetActive("b")
	r.Put(named("current", fileAt(1, "first")), now)
	r.Put(named("staging", fileAt(1, "second")), now)
	r.Peer("b").Receive(named("current", fileAt(2, "second")), now)
	r.Peer("b").Receive(named("old", fileAt(2, "first")), now)
	r.Peer("b").Receive(&Entry{Name: "staging", State: Deleted, Version: fileAt(2, "").Version}, now)
	r.Todo()
	for _, name := range []string{"old", "current"} {
		if r.Decide("staging").Action != Later {
			t.Fatalf("staging goes before %s has arrived", name)
		}
		r.Put(r.Decide(name).New, now)
	}
	if r.Decide("staging").Action != Follow {
		t.Error("staging stays")
	}
}

func named(name string, e *Entry) *Entry {
	e.Name = name
	return e
}

// A removal waits for a large copy while uploads continue. The time must not grow with the copy.
func BenchmarkARemovalBehindABacklog(b *testing.B) {
	for _, files := range []int{1000, 100_000} {
		b.Run(fmt.Sprint(files), func(b *testing.B) {
			r := activeWithPeer(&Entry{Name: "x"})
			r.SetActive("b")
			announce := func(name string, state State) {
				r.Peer("b").Receive(&Entry{Name: name, State: state, Version: fileAt(1, "").Version}, time.Time{})
			}
			for i := range files {
				announce(fmt.Sprint(i), Present)
			}
			announce("old", Deleted)
			for b.Loop() {
				announce("upload", Present)
				if r.Decide("old").Action != Later {
					b.Fatal("the removal does not wait")
				}
			}
		})
	}
}
