package filesync

import (
	"encoding/binary"
	"os"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Writes through a mapping raise no event. So the file is no longer as it was announced when the
// standby asks for it.
func TestMappedFileBlocksNoWait(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("counters", "12345678")
	file, err := os.OpenFile(a.path("counters"), os.O_RDWR, 0)
	must(t, err)
	defer file.Close()
	mapped, err := unix.Mmap(int(file.Fd()), 0, 8, unix.PROT_WRITE, unix.MAP_SHARED)
	must(t, err)
	defer func() { must(t, unix.Munmap(mapped)) }()
	a.sendTo()

	var writer sync.WaitGroup
	done := make(chan struct{})
	defer writer.Wait()
	defer close(done)
	mapped[0] = 0
	writer.Go(func() {
		for n := uint64(0); ; n++ {
			select {
			case <-done:
				return
			case <-time.After(time.Millisecond):
				binary.BigEndian.PutUint64(mapped, n)
			}
		}
	})
	b.run()
	must(t, a.wait(30*time.Second, b))
}
