package node

import (
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"
)

func TestLacksAddress(t *testing.T) {
	runtime.LockOSThread() // for good: the thread ends with the test, and so does its network
	if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
		t.Fatalf("needs a network namespace: %v", err)
	}
	const script = `ip link set lo up
		ip link add up0 type veth peer name down0
		ip link set up0 up
		ip address add 192.0.2.1/24 dev up0
		ip address add 192.0.2.2/24 dev up0
		ip address add 2001:db8::1/64 dev up0 nodad
		ip address add 198.51.100.1/24 dev down0
		ip route add default via 192.0.2.254`
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for _, nonlocal := range []string{"0", "1"} {
		if err := os.WriteFile("/proc/sys/net/ipv4/ip_nonlocal_bind", []byte(nonlocal), 0o644); err != nil {
			t.Fatalf("needs to set ip_nonlocal_bind: %v", err)
		}
		for ip, want := range map[string]bool{
			"127.0.0.12": false, "192.0.2.1": false, "192.0.2.2": false, "198.51.100.1": false, "2001:db8::1": false,
			"192.0.2.3": true, "203.0.113.1": true, "2001:db8::2": true,
		} {
			if err := CheckHasAddress(ip); LacksAddress(ip) != want || (err != nil) != want {
				t.Errorf("%s with ip_nonlocal_bind=%s: got %v, want lacking: %v", ip, nonlocal, err, want)
			}
		}
	}
}
