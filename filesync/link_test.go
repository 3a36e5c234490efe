package filesync

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// With millions of names, comparing an index takes longer than silenceTimeout.
func TestABusyPeerIsNotSilent(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	link := b.engine.network.all()["a"].link.Load()
	a.engine.folders[0].with(func(*replica.Replica) { time.Sleep(silenceTimeout + 2*heartbeatEvery) })
	select {
	case <-link.ended:
		t.Error("b has ended the connection")
	default:
	}
}

// Another peer may have connected just before, and its index is being compared.
func TestABusyPeerIsNotSilentOnANewConnection(t *testing.T) {
	st, s := newTestNodes(t, "a", "runner")
	a, runner := s[0], s[1]
	st.activate("a", 1)
	a.run()
	eventually(t, "a knows the runner", func() bool { return len(a.engine.network.all()) == 1 })
	a.engine.folders[0].with(func(*replica.Replica) {
		conn, err := tls.Dial("tcp", a.opts.Listen, runner.opts.tlsConfig())
		must(t, err)
		defer conn.Close()
		_, err = protocol.ExchangeHello(conn, protocol.Hello{DeviceName: "runner", Timestamp: 1})
		must(t, err)
		_, err = timeoutReader{conn}.Read(make([]byte, 1))
		must(t, err)
	})
}

func TestAChangeBehindALongScanCountsAsLag(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	s.writing.Lock() // no scan can end
	defer s.writing.Unlock()
	a.write("first", "1")
	eventually(t, "a reports a lag", func() bool {
		a.write("invoice", "1")
		return a.engine.Report().Peers["b"].Unhashed > 0
	})
}

// The ignore patterns need hours for this name. A removal waits until the link has ended, and no
// later view is applied meanwhile.
func TestARunnerCannotOutlastItsRemoval(t *testing.T) {
	st, s := newTestNodes(t, "a", "runner")
	a, runner := s[0], s[1]
	st.activate("a", 1)
	a.run()
	runner.run()
	a.sendTo(runner)
	name := strings.Repeat("x.sync-conflict-20260101-000000-00000000.ignored/", 100_000) + "x"
	file := protocol.FileInfo{Name: name + ".sync-conflict-20260101-000000-00000000.ignored", Deleted: true}
	bep := runner.engine.network.all()["a"].link.Load().bep
	for _, files := range [][]protocol.FileInfo{{file}, nil, nil} { // nil waits until the name is sent
		must(t, bep.IndexUpdate(t.Context(), &protocol.IndexUpdate{Folder: "data", Files: files}))
	}
	time.Sleep(100 * time.Millisecond) // for a to read it
	st.change(func(v *cluster.View) { delete(v.Nodes, "runner") })
	eventually(t, "a has dropped the runner", func() bool { return len(a.engine.network.all()) == 0 })
}

// A runner can send any number of requests, and read no answer. Each of them would make the manager
// read and hash up to 16 MiB once the connection has ended.
func TestARunnersRequestsEndWithItsRemoval(t *testing.T) {
	st, s := newTestNodes(t, "a", "runner")
	a, runner := s[0], s[1]
	st.activate("a", 1)
	a.run()
	runner.run()
	a.write("video", "data")
	a.sendTo(runner)
	l := a.engine.network.all()["runner"].link.Load()
	for range serveParallel { // answers that the runner does not read
		l.serving["data"] <- struct{}{}
	}
	result := make(chan error, 1)
	go func() {
		_, err := l.Request(nil, &protocol.Request{Folder: "data", Name: "video", Size: 4})
		result <- err
	}()
	st.change(func(v *cluster.View) { delete(v.Nodes, "runner") })
	eventually(t, "a has dropped the request", func() bool { return len(result) > 0 })
	if err := <-result; !errors.Is(err, protocol.ErrClosed) {
		t.Errorf("got %v, want %v", err, protocol.ErrClosed)
	}
}

// A peer chooses the reason that the log gives for the end of its connection, and can connect again
// at once.
func TestARunnerCannotFillTheDisk(t *testing.T) {
	st, s := newTestNodes(t, "a", "runner")
	a, runner := s[0], s[1]
	var log strings.Builder
	a.opts.Logger = slog.New(slog.NewTextHandler(&log, nil))
	st.activate("a", 1)
	a.run()
	eventually(t, "a knows the runner", func() bool { return len(a.engine.network.all()) == 1 })
	const typeOfClose, reasonOfClose = 7, 1
	message := protowire.AppendString(protowire.AppendTag(nil, reasonOfClose, protowire.BytesType), strings.Repeat("\x01", 16<<10))
	frame := binary.BigEndian.AppendUint32([]byte{0, 2, typeOfHeader << 3, typeOfClose}, uint32(len(message)))
	for range 100 {
		conn, err := tls.Dial("tcp", a.opts.Listen, runner.opts.tlsConfig())
		must(t, err)
		_, err = protocol.ExchangeHello(conn, protocol.Hello{DeviceName: "runner", Timestamp: 1})
		must(t, err)
		_, err = conn.Write(slices.Concat(frame, message))
		must(t, err)
		_, _ = io.Copy(io.Discard, conn) // until a has closed it
		conn.Close()
	}
	a.stop()
	if text := log.String(); len(text) > 32<<10 || !strings.Contains(text, "closed by remote") {
		t.Errorf("100 connections logged %d bytes: %.500s", len(text), text)
	}
}
