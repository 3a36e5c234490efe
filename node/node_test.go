package node

import (
	"os"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

func TestFilesRefusesAnOldReport(t *testing.T) {
	h := Host{Layout: config.Layout{Run: t.TempDir()}}
	for age, refused := range map[time.Duration]bool{0: false, config.StaleAfter + time.Second: true} {
		if err := statefile.Write(h.Layout.Files(), cluster.FilesReport{At: time.Now().Add(-age), PID: os.Getpid()}); err != nil {
			t.Fatal(err)
		}
		if _, err := h.Files(); (err != nil) != refused {
			t.Errorf("a report that is %s old: got %v", age, err)
		}
		if f := h.FilesOrEmpty(); f.At.IsZero() != refused {
			t.Errorf("a report that is %s old: got %+v", age, f)
		}
	}
}
