package e2e

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	loadConnections = 2000             // on each port
	loadTime        = 12 * time.Second // longer than the lease and than the deadline for bodies
)

// underLoad floods both open ports of the active node, while a load balancer and a member keep
// calling. It logs how long they wait, but fails only if they get a wrong answer or none.
func (v *portClients) underLoad(t *testing.T) {
	// The attackers take the nodes' processors, so this is a slow host. There a flood can delay a
	// renewal until the default lease ends. That is a known limit: see security.md.
	expect(t, v.g.cluster(t, "node1", "options", "set", "check_ttl_multiplier=3"), 0)
	before, began := v.g.waitHealthy(t, "node1", 3), time.Now()
	pid := v.g.node(t, "node1").Pids["handler-runner"]
	process, err := procfs.NewProc(pid)
	if err != nil {
		t.Fatal(err)
	}
	cpu := processorTime(t, pid)
	ctx, cancel := context.WithTimeout(t.Context(), loadTime)
	defer cancel()
	var wg sync.WaitGroup
	var connected atomic.Int64
	for i := range loadConnections {
		for _, a := range v.attackers(i) {
			wg.Go(func() { a.run(ctx, time.Duration(i)*time.Millisecond, &connected) })
		}
	}
	status, secure := "http://"+v.target.Address+":8008", "https://"+v.target.Address+":8009"
	wg.Go(func() { pollURL(ctx, t, "a load balancer", "127.41.2.1", nil, status+"/status") })
	wg.Go(func() { pollURL(ctx, t, "a load balancer with TLS", "127.41.2.1", v.anonymous, secure+"/status") })
	member := v.g.address(t, "node3")
	wg.Go(func() { pollURL(ctx, t, "a member", member, v.member, secure+"/api/v1/node") })
	mostFiles := 0
	for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
		files, _ := process.FileDescriptors()
		mostFiles = max(mostFiles, len(files))
	}
	wg.Wait()
	t.Logf("%d connections; handler-runner had up to %d open files and used %s of processor time",
		connected.Load(), mostFiles, processorTime(t, pid)-cpu)
	// A listing is no snapshot, but descriptors are reused, so it cannot exceed the peak.
	if mostFiles > 2*(1024+128)+128 { // the limits of both ports, and its own files
		t.Errorf("handler-runner had %d open files, more than its connection limits allow", mostFiles)
	}
	if after := v.g.waitHealthy(t, "node1", 3); after.Epoch != before.Epoch || after.Active != before.Active {
		t.Errorf("unexpected active node or epoch: was %s in epoch %d, is %s in epoch %d", before.Active, before.Epoch, after.Active, after.Epoch)
	}
	for _, e := range clusterJSON[[]cluster.Event](t, v.g, "node1", "events") {
		disturbed := e.Kind == cluster.EventLost || e.Kind == cluster.EventLock || e.Kind == cluster.EventState && e.Node == "node1"
		if disturbed && e.At.After(began) {
			t.Errorf("the load disturbed the active node: %+v", e)
		}
	}
}

// attacker keeps one connection open, and opens another when it loses that.
type attacker struct {
	from, to string
	tls      *tls.Config
	first    string // sent once
	repeat   string // sent again and again
	pause    time.Duration
}

// attackers returns attacker number i of each port.
func (v *portClients) attackers(i int) []attacker {
	post := func(length int) string {
		return fmt.Sprintf("POST /api/v1/join HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n", length)
	}
	const guess = `{"token_id": "0123456789abcdef", "secret": "guess"}`
	kinds := []attacker{
		{pause: time.Second}, // silent
		{first: "GET /status HTTP/1.1\r\nCookie: ", repeat: "x", pause: time.Second},
		{first: post(1000), repeat: " ", pause: time.Second},
		{first: post(1 << 30), repeat: largeChunk, pause: 100 * time.Millisecond},
		{repeat: strings.Repeat("GET /status HTTP/1.1\r\nHost: x\r\n\r\n", 20), pause: time.Second},
		{repeat: post(len(guess)) + guess, pause: 200 * time.Millisecond},
	}
	plain := kinds[i%len(kinds)]
	// Most come from 7 addresses. The others are too few for each address to be displaced.
	plain.from = fmt.Sprintf("127.41.1.%d", 1+i%7)
	if i%19 == 0 {
		plain.from = fmt.Sprintf("127.41.1.%d", 101+i%11)
	}
	secure := plain
	plain.to, secure.to = v.target.Address+":8008", v.target.Address+":8009"
	if secure.first+secure.repeat != "" {
		secure.tls = v.anonymous
	}
	return []attacker{plain, secure}
}

var largeChunk = strings.Repeat(" ", 64<<10)

func (a attacker) run(ctx context.Context, delay time.Duration, connected *atomic.Int64) {
	for ; wait.Sleep(ctx, delay) == nil; delay = 4 * time.Second {
		conn, err := dialerFrom(a.from).DialContext(ctx, "tcp", a.to)
		if err != nil {
			continue
		}
		connected.Add(1)
		_ = conn.(*net.TCPConn).SetLinger(0) // leaves no port in TIME_WAIT
		a.talk(ctx, conn)
	}
}

// talk returns when the server closes the connection.
func (a attacker) talk(ctx context.Context, raw net.Conn) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { raw.Close() })
	conn := raw
	if a.tls != nil {
		conn = tls.Client(raw, a.tls)
	}
	go func() {
		_, err := io.WriteString(conn, a.first+a.repeat)
		for err == nil && wait.Sleep(ctx, a.pause) == nil {
			_, err = io.WriteString(conn, a.repeat)
		}
	}()
	_, _ = io.Copy(io.Discard, conn)
}

func dialerFrom(address string) *net.Dialer {
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
}

// pollURL gets url ten times a second, each time on a new connection, and expects 200.
func pollURL(ctx context.Context, t *testing.T, who, from string, conf *tls.Config, url string) {
	client := http.Client{Timeout: waitTimeout, Transport: &http.Transport{
		DialContext: dialerFrom(from).DialContext, TLSClientConfig: conf, DisableKeepAlives: true,
	}}
	var took []time.Duration
	for more := true; more; more = wait.Sleep(ctx, 100*time.Millisecond) == nil {
		began := time.Now()
		answer, err := client.Get(url)
		if err != nil {
			t.Errorf("%s: %v", who, err)
			return
		}
		answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			t.Errorf("%s: %s", who, answer.Status)
		}
		took = append(took, time.Since(began).Round(time.Millisecond))
	}
	slices.Sort(took)
	t.Logf("%s: %d calls, median %s, slowest %s", who, len(took), took[len(took)/2], took[len(took)-1])
}

func processorTime(t *testing.T, pid int) time.Duration {
	t.Helper()
	stat, err := procs.Stat(pid)
	if err != nil {
		t.Fatal(err)
	}
	return time.Duration(stat.CPUTime() * float64(time.Second)).Round(time.Millisecond)
}
