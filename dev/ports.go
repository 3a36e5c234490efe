package dev

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"syscall"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/node/config"
)

// ports returns the ports that every node listens on, including the example application's.
func ports() []int {
	numbers := []int{PortNotes}
	for _, p := range config.Defaults().Ports() {
		numbers = append(numbers, p.Number)
	}
	return numbers
}

// checkPorts returns an error that lists the ports in use on an address, and their processes.
func checkPorts(address string) error {
	var taken []error
	for _, port := range ports() {
		listener, err := net.Listen("tcp4", net.JoinHostPort(address, strconv.Itoa(port)))
		switch {
		case err == nil:
			_ = listener.Close()
		case errors.Is(err, syscall.EADDRINUSE):
			taken = append(taken, fmt.Errorf("port %d on %s is in use by %s; stop it, or choose another --first-address",
				port, address, listenerOf(address, port)))
		default:
			taken = append(taken, fmt.Errorf("port %d on %s cannot be used: %w", port, address, err))
		}
	}
	return errors.Join(taken...)
}

// listenerOf describes the process that listens on a port of an address, or of all addresses.
func listenerOf(address string, port int) string {
	const listening = 0x0A // TCP_LISTEN
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return "an unknown process"
	}
	v4, _ := proc.NetTCP()
	v6, _ := proc.NetTCP6()
	for _, s := range append(v4, v6...) {
		if s.St == listening && int(s.LocalPort) == port && (s.LocalAddr.IsUnspecified() || s.LocalAddr.String() == address) {
			return processWithSocket(s.Inode)
		}
	}
	return "an unknown process"
}

func processWithSocket(inode uint64) string {
	all, _ := procfs.AllProcs()
	for _, p := range all {
		if files, _ := p.FileDescriptorTargets(); slices.Contains(files, fmt.Sprintf("socket:[%d]", inode)) {
			name, _ := p.Comm()
			return fmt.Sprintf("process %d (%s)", p.PID, name)
		}
	}
	return "a process of another user"
}
