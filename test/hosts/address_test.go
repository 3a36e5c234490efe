package hosts

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"sync"
	"time"

	"github.com/mdlayher/arp"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/rig"
)

const (
	// clusterAddress is the address of docs/guides/address.md.
	clusterAddress = network + "50"
	// addressTarget is how much later than the database the address may be back.
	addressTarget = 100 * time.Millisecond
)

// addressWatch observes the cluster's address from another host of the network. It asks who has the
// address, and compares a client of the address with one that tries all nodes.
type addressWatch struct {
	h                 *testCluster
	direct, byAddress *probe.Writer
	stop              func()
	delays            []time.Duration // of the client of the address

	mu      sync.Mutex
	movedAt time.Time // when the node that answers last changed
}

// watchAddress starts to observe. The table of the probe must exist.
func (h *testCluster) watchAddress() *addressWatch {
	ctx, cancel := context.WithCancel(h.t.Context())
	var running sync.WaitGroup
	w := &addressWatch{h: h, stop: func() { cancel(); running.Wait() }}
	h.t.Cleanup(w.stop)
	write := func(name string, first int64, hosts ...string) *probe.Writer {
		o := probe.Options{Name: name, First: first, Dial: h.dialOften,
			Every: 20 * time.Millisecond, Limit: time.Second, Connect: time.Second, Pause: 20 * time.Millisecond}
		for _, host := range hosts {
			o.Targets = append(o.Targets, probe.Target{Node: host, DSN: "postgresql://notes:notes@" + host + "/postgres?sslmode=disable"})
		}
		writer, err := probe.Open(ctx, o)
		must(h.t, err)
		running.Go(func() {
			if err := writer.Run(ctx); err != nil {
				h.t.Error(err)
			}
		})
		return writer
	}
	var nodes []string
	for _, name := range docs.Members {
		nodes = append(nodes, h.ByName[name].Address.String())
	}
	w.direct, w.byAddress = write("direct", 1e9, nodes...), write("address", 2e9, clusterAddress)
	var client *arp.Client
	must(h.t, h.Lab.OnBridge(func(bridge *net.Interface) (err error) {
		client, err = arp.Dial(bridge)
		return err
	}))
	running.Go(func() {
		if err := errors.Join(w.askWhoAnswers(ctx, client), client.Close()); err != nil {
			h.t.Error(err)
		}
	})
	w.waitForWrites()
	return w
}

// dialOften repeats an unanswered connection attempt sooner than the kernel would.
func (h *testCluster) dialOften(ctx context.Context, network, address string) (net.Conn, error) {
	for {
		try, cancel := context.WithTimeout(ctx, 25*time.Millisecond)
		conn, err := h.Lab.Dial(try, network, address)
		cancel()
		if timeout := net.Error(nil); !errors.As(err, &timeout) || !timeout.Timeout() || ctx.Err() != nil {
			return conn, err
		}
	}
}

// askWhoAnswers sends an ARP request every 5 ms, and fails if two hosts answer the same one. The
// sender's address numbers the requests, because an answer repeats it.
func (w *addressWatch) askWhoAnswers(ctx context.Context, c *arp.Client) error {
	const numbers = 32
	var answeredBy [numbers]string
	var holder string
	everybody, address := net.HardwareAddr{255, 255, 255, 255, 255, 255}, netip.MustParseAddr(clusterAddress)
	for n := byte(0); ctx.Err() == nil; n = (n + 1) % numbers {
		answeredBy[n] = ""
		request, err := arp.NewPacket(arp.OperationRequest, c.HardwareAddr(), netip.AddrFrom4([4]byte{192, 0, 2, n}), everybody, address)
		if err == nil {
			err = errors.Join(c.WriteTo(request, everybody), c.SetReadDeadline(time.Now().Add(5*time.Millisecond)))
		}
		for err == nil {
			var p *arp.Packet
			if p, _, err = c.Read(); err != nil || p.Operation != arp.OperationReply || p.SenderIP != address || p.TargetIP.As4()[0] != 192 {
				continue
			}
			mac, first := p.SenderHardwareAddr.String(), &answeredBy[p.TargetIP.As4()[3]]
			if *first != "" && *first != mac {
				return errors.New("both " + *first + " and " + mac + " answer for the address at " + time.Now().Format(time.StampMilli))
			}
			if *first = mac; mac != holder {
				w.mu.Lock()
				holder, w.movedAt = mac, time.Now()
				w.mu.Unlock()
			}
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		}
	}
	return nil
}

func (w *addressWatch) waitForWrites() {
	w.h.t.Helper()
	(&figures{h: w.h, w: w.direct}).waitForWrite()
	(&figures{h: w.h, w: w.byAddress}).waitForWrite()
}

// timed adds to a fault the check that the address moves in time.
func (w *addressWatch) timed(fault func(rig.Status)) func(rig.Status) {
	return func(before rig.Status) {
		began := time.Now()
		fault(before)
		w.h.waitForHolder(w.h.healthyAfter(before).Active)
		w.waitForWrites()
		database, client := firstOnNewTimeline(w.direct, began), firstOnNewTimeline(w.byAddress, began)
		w.mu.Lock()
		moved := w.movedAt
		w.mu.Unlock()
		w.delays = append(w.delays, client.Sub(database))
		w.h.logf("relative to the database, the address moved at %+d ms, and its client was back at %+d ms", moved.Sub(database).Milliseconds(), client.Sub(database).Milliseconds())
		if moved.Before(began) || moved.Sub(database) > addressTarget {
			w.h.t.Errorf("the address moved %s after the database was back, want it to move, at most %s later", moved.Sub(database), addressTarget)
		}
	}
}

// firstOnNewTimeline returns when the latest primary acknowledged its first write since a time.
func firstOnNewTimeline(w *probe.Writer, since time.Time) time.Time {
	last := w.Last()
	for _, a := range w.Journal().Acks {
		if a.Timeline == last.Timeline && a.At.After(since) {
			return a.At
		}
	}
	return last.At
}

// finish judges the client's delay by its median, because a single login can be slow.
func (w *addressWatch) finish(r *figures) {
	w.stop()
	for _, d := range w.delays {
		r.add(addressDelay, max(d, 0))
	}
	if median := probe.Median(w.delays); median > addressTarget {
		w.h.t.Errorf("the client of the address was back %s after the database, want at most %s: %v", median, addressTarget, w.delays)
	}
	w.h.checkNothingLost(w.byAddress.Journal())
}

func (h *testCluster) waitForHolder(name string) {
	h.t.Helper()
	h.waitForStatus("address   " + clusterAddress + "/24, held by " + name + "\n")
}

func (h *testCluster) waitForStatus(text string) {
	h.t.Helper()
	h.waitForOutput(docs.Members[0], "sudo understudy cluster status", text)
}

// frozenHandler freezes handler-runner on the active node, and then runs a script there.
func (h *testCluster) frozenHandler(then string) func(rig.Status) {
	return func(before rig.Status) {
		const signal = "sudo systemctl kill --kill-whom=main understudy-handler-runner --signal="
		h.script(before.Active, signal+"STOP\n"+then)
		h.waitFailover(before)
		h.waitForNewHolder(before)
		h.script(before.Active, signal+"CONT")
		h.healthyAfter(before)
	}
}

// waitForNewHolder waits until a former standby holds the address.
func (h *testCluster) waitForNewHolder(before rig.Status) {
	h.t.Helper()
	s, err := h.Status(h.t.Context(), before.Standbys()[0])
	must(h.t, err)
	h.waitFor(s.Active+" has the address", func() error {
		_, err := h.Script(h.t.Context(), s.Active, "ip address show | grep --fixed-strings "+clusterAddress+"/")
		return err
	})
}

// checkAddressOfAnotherHost gives the address to the load balancer's machine. The next active node
// refuses it, says so, and takes it once it is free.
func (h *testCluster) checkAddressOfAnotherHost() {
	before := h.healthy()
	next := before.Standbys()[0]
	h.script(Balancer, "sudo ip address add "+clusterAddress+"/24 dev host0")
	h.script(before.Active, "sudo understudy cluster set-active "+next)
	h.waitForStatus("held by NO NODE\n          PROBLEM on " + next + ": another host has the address")
	h.script(Balancer, "sudo ip address del "+clusterAddress+"/24 dev host0")
	h.waitForHolder(next)
	h.healthyAfter(before)
	h.script(next, `sudo understudy cluster events --since 1m | grep '`+next+` has a problem with the address'
sudo psql 'postgresql://notes:notes@`+clusterAddress+`/postgres?sslmode=verify-full&sslrootcert=/etc/understudy/cluster-ssl/ca.crt' --command='select 1'
curl --silent --fail --output /dev/null http://`+clusterAddress+`:8080/`)
}

// checkAddressOfAnotherManager makes a standby's MAC address answer for the address, as a switch
// with ARP suppression does for the former active node. The next active node takes it all the same.
func (h *testCluster) checkAddressOfAnotherManager() {
	before := h.healthy()
	next, other := before.Standbys()[0], before.Standbys()[1]
	h.script(other, "sudo ip address add "+clusterAddress+"/24 dev host0")
	h.script(before.Active, "sudo understudy cluster set-active "+next)
	h.waitForHolder(next)
	h.script(other, "sudo ip address del "+clusterAddress+"/24 dev host0")
	h.healthyAfter(before)
}
