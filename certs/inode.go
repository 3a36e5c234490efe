package certs

import (
	"os"
	"syscall"
)

// inode distinguishes a replaced file from a predecessor with the same size and time.
func inode(info os.FileInfo) uint64 {
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		return s.Ino
	}
	return 0
}
