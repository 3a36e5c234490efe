package tree

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// HasLostWriter reports whether a file has no name any more, and a process still has it open for
// writing. file must be open only for reading.
//
// The kernel refuses a read lease while there is a writer. The lease delays nobody, because nobody
// can open the file by name. It needs CAP_LEASE for the file of another user. Without that, and on
// a file system without leases, the result is false.
func HasLostWriter(file *os.File) bool {
	var s unix.Stat_t
	if err := unix.Fstat(int(file.Fd()), &s); err != nil || s.Nlink > 0 {
		return false
	}
	_, err := unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_RDLCK)
	if err == nil {
		_, _ = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_UNLCK) // or closing the file does
	}
	return errors.Is(err, unix.EAGAIN)
}
