package filesync

import (
	"os"
	"strings"
	"sync"
	"testing"
	"time"
)

// A host dies with unsent lines of a log. Its successor writes faster than it can hash the file.
func TestAConflictEndsWhileTheFileIsWritten(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	a.run()
	b.run()
	lines := strings.Repeat("shared\n", 1<<20)
	a.write("app.log", lines)
	a.sendTo(b)
	a.stop()
	a.write("app.log", lines+"a")
	st.activate("b", 2)
	inSync(t, 2, b)

	log, err := os.OpenFile(b.path("app.log"), os.O_APPEND|os.O_WRONLY, 0)
	must(t, err)
	var writer sync.WaitGroup
	defer writer.Wait()
	defer log.Close()
	writer.Go(func() {
		for err := error(nil); err == nil; time.Sleep(time.Millisecond) {
			_, err = log.WriteString("b")
		}
	})
	a.run()
	eventually(t, "a has the lines of b", func() bool { return strings.HasSuffix(a.read("app.log"), "b") })
}
