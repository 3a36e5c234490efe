package discovery

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"log"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	clusterIP, otherIP = "10.9.0.1", "192.0.2.1"

	// formerQuery is what hashicorp/mdns sends in earlier versions.
	formerQuery = "\xb5\xcd\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00" +
		"\x0b_understudy\x04_tcp\x05local\x00\x00\x0c\x00\x01"
)

// TestMain runs the tests in a network namespace with two networks.
func TestMain(m *testing.M) {
	const inside = "UNDERSTUDY_TEST_NAMESPACE"
	if os.Getenv(inside) == "" {
		unshare := []string{"unshare", "--net"}
		if os.Geteuid() != 0 {
			unshare = append(unshare, "--map-root-user")
		}
		log.Fatal(syscall.Exec("/usr/bin/unshare", append(unshare, os.Args...), append(os.Environ(), inside+"=1")))
	}
	if out, err := exec.Command("sh", "-ec", `ip link set lo up
		for n in 0 1; do ip link add eth$n up type veth peer name peer$n; ip link set peer$n up; done
		ip address add `+clusterIP+`/24 dev eth0
		ip address add `+otherIP+`/24 dev eth1`).CombinedOutput(); err != nil {
		log.Fatalf("%v: %s", err, out)
	}
	os.Exit(m.Run())
}

var multicast = &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251), Port: 5353}

// send sends packets from one of this host's addresses. Linux multicasts on that address's
// interface.
func send(t *testing.T, from string, to *net.UDPAddr, packets ...[]byte) *net.UDPConn {
	t.Helper()
	conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(from)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	for _, p := range packets {
		if _, err := conn.WriteTo(p, to); err != nil {
			t.Fatal(err)
		}
	}
	return conn
}

func isAnswered(conn *net.UDPConn, within time.Duration) bool {
	_ = conn.SetReadDeadline(time.Now().Add(within))
	_, err := conn.Read(make([]byte, 1500))
	return err == nil
}

func startManager(t *testing.T) {
	var running sync.WaitGroup
	running.Go(func() { _ = Answer(t.Context(), clusterIP, 8009, slog.Default()) })
	t.Cleanup(running.Wait)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if wait.Until(ctx, time.Millisecond, func() (bool, error) {
		return isAnswered(send(t, clusterIP, multicast, []byte(formerQuery)), 100*time.Millisecond), nil
	}) != nil {
		t.Fatal("the manager does not answer")
	}
}

func TestOnlyTheClustersNetworkIsAnswered(t *testing.T) {
	startManager(t)
	other, err := net.InterfaceByName("eth1")
	if err != nil {
		t.Fatal(err)
	}
	avahi, err := net.ListenMulticastUDP("udp4", other, multicast) // shares the port
	if err != nil {
		t.Fatal(err)
	}
	query := []byte(formerQuery)
	if isAnswered(send(t, otherIP, multicast, query), 200*time.Millisecond) {
		t.Error("the manager answers on another interface")
	}
	avahi.Close()
	for _, ip := range []string{clusterIP, otherIP} {
		if isAnswered(send(t, ip, &net.UDPAddr{IP: net.ParseIP(ip), Port: 5353}, query), 200*time.Millisecond) {
			t.Errorf("the manager answers a unicast to %s", ip)
		}
	}
}

// costlyPacket is truncated, and has a HIP record with hundreds of pointers to a long name.
func costlyPacket() []byte {
	p := []byte{0, 0, 2, 0, 0, 1, 0, 1, 0, 0, 0, 0}
	for _, length := range []byte{63, 63, 63, 61} {
		p = append(append(p, length), bytes.Repeat([]byte{1}, int(length))...)
	}
	p = append(p, 0, 0, 12, 0, 1)
	p = append(p, 0, 0, 55, 0, 1, 0, 0, 0, 0)
	data := append([]byte{0, 0, 0, 0}, bytes.Repeat([]byte{0xc0, 12}, 550)...)
	return append(binary.BigEndian.AppendUint16(p, uint16(len(data))), data...)
}

func TestCostlyQueryIsCheap(t *testing.T) {
	startManager(t)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	if !isAnswered(send(t, clusterIP, multicast, costlyPacket(), []byte(formerQuery)), 10*time.Second) {
		t.Fatal("the manager does not answer the next query")
	}
	runtime.ReadMemStats(&after)
	if used := after.TotalAlloc - before.TotalAlloc; used > 1<<20 {
		t.Errorf("the manager allocated %d bytes for one packet", used)
	}
}

func TestAddressIn(t *testing.T) {
	// This is what hashicorp/mdns answers in earlier versions.
	former, err := hex.DecodeString("0000840000000004000000000b5f756e6465727374756479045f746370056c6f63616c00" +
		"000c0001000000780004014ec00cc02e0021000100000078000f000a00011f49014e056c6f63616c00" +
		"c044000100010000007800040a090001c02e0010000100000078000403763d31")
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		packet []byte
		want   string
	}{
		"an earlier version": {former, "10.9.0.1:8009"},
		"another service":    {bytes.Replace(former, []byte("_tcp"), []byte("_udp"), 1), ""},
		"cut short":          {former[:len(former)/2], ""},
		"costly":             {costlyPacket(), ""},
	} {
		if got := addressIn(c.packet); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
