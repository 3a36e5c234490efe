package filesync

import (
	"context"
	"crypto/tls"
	"fmt"
	"maps"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

const (
	heartbeatEvery = time.Second
	silenceTimeout = 5 * time.Second // after which a connection is dead
	requestTimeout = 2 * time.Minute // for one block, should the disk of a live peer hang
	entriesPerPage = 500
	serveParallel  = 32 // blocks of one folder

	// readyLabel marks a folder that works, and whose whole index has been sent. The epoch that
	// the sender knows follows it.
	readyLabel = "ready in epoch "
	// startingLabel marks a folder that is not ready yet, and has not failed. Older versions take it
	// for one that is not ready.
	startingLabel = "starting"
	// scanningLabel follows the epoch while the index lacks changes that take long to read, or
	// withholds some.
	scanningLabel = ", scanning"
	// unmergedLabel is followed by NAME@EPOCH for each node whose last files may be missing. The
	// epoch is that of its successor.
	unmergedLabel = ", unmerged"
	// lostIndexLabel ends the label of a folder whose index was lost.
	lostIndexLabel = ", index lost"
)

// link speaks the Block Exchange Protocol with one peer. Each side announces its whole index and
// then every change. The heartbeat is a ClusterConfig message that lists the folders that work.
type link struct {
	engine  *Engine
	peer    *peer
	conn    *tls.Conn
	bep     protocol.Connection
	owners  ownerPool
	serving map[string]chan struct{} // a semaphore by folder ID, because a folder may hang
	opened  chan struct{}            // closed when the replicas know the peer
	ended   chan struct{}            // closed when no more announcements arrive
	sending sync.WaitGroup
	tops    atomic.Pointer[map[string]top] // in the last heartbeat, by the ID of the folder

	starting atomic.Pointer[[]string] // the IDs of the folders with startingLabel in that heartbeat
}

func openLink(e *Engine, p *peer, conn *tls.Conn) *link {
	l := &link{engine: e, peer: p, conn: conn, owners: ownerPool{}, serving: map[string]chan struct{}{},
		opened: make(chan struct{}), ended: make(chan struct{})}
	for _, f := range e.folders {
		l.serving[f.ID] = make(chan struct{}, serveParallel)
	}
	id := protocol.NewDeviceID(conn.ConnectionState().PeerCertificates[0].Raw)
	frames := &frameReader{from: timeoutReader{conn}}
	l.bep = protocol.NewConnection(id, frames, conn, conn.NetConn(), l, nil, protocol.CompressionNever, nil)
	l.bep.Start()
	// The protocol begins with a heartbeat. Like keepAlive, it must not wait for a folder's lock.
	var first protocol.ClusterConfig
	for _, f := range e.folders {
		first.Folders = append(first.Folders, protocol.Folder{ID: f.ID, Label: startingLabel})
	}
	l.bep.ClusterConfig(&first, nil)
	l.sending.Go(l.keepAlive)
	for _, f := range e.folders {
		f.update(func(r *replica.Replica) { r.Connect(p.name, p.runner, time.Now()) })
	}
	close(l.opened)
	p.link.Store(l)
	l.sending.Go(l.send)
	p.log.Info("connected", "peer", p.name)
	return l
}

func (l *link) close() {
	l.peer.link.Store(nil)
	l.conn.NetConn().Close()
	<-l.ended
	l.sending.Wait()
	for _, f := range l.engine.folders {
		f.update(func(r *replica.Replica) { r.Peer(l.peer.name).Disconnect() })
	}
}

// timeoutReader fails when the peer is silent.
type timeoutReader struct{ conn net.Conn }

func (r timeoutReader) Read(p []byte) (int, error) {
	if err := r.conn.SetReadDeadline(time.Now().Add(silenceTimeout)); err != nil {
		return 0, err
	}
	return r.conn.Read(p)
}

// keepAlive sends empty messages. It takes no folder's lock, because a walk over millions of names
// holds that for longer than silenceTimeout.
func (l *link) keepAlive() {
	for {
		select {
		case <-l.ended:
			return
		case <-time.After(heartbeatEvery):
			_ = l.bep.IndexUpdate(context.Background(), &protocol.IndexUpdate{}) // it fails when the connection has ended
		}
	}
}

func (l *link) send() {
	tick := time.NewTicker(heartbeatEvery)
	defer tick.Stop()
	var last []protocol.Folder
	for due := true; ; {
		changed := l.engine.changed.next()
		role := l.engine.role.get()
		var folders []protocol.Folder
		for _, f := range l.engine.folders {
			if scanning := f.isScanningLong() || f.withholdsFiles(); l.announce(f) {
				folders = append(folders, protocol.Folder{ID: f.ID, Label: f.label(role, scanning)})
			} else if _, problem := f.state(); problem == nil {
				folders = append(folders, protocol.Folder{ID: f.ID, Label: startingLabel})
			}
		}
		// A new epoch cannot wait for the next tick: a host that shuts down may be gone by then.
		if due || !slices.EqualFunc(folders, last, sameLabel) {
			l.bep.ClusterConfig(&protocol.ClusterConfig{Folders: folders}, nil)
		}
		last, due = folders, false
		select {
		case <-l.ended:
			return
		case <-changed:
		case <-tick.C:
			due = true
		}
	}
}

func sameLabel(a, b protocol.Folder) bool { return a.ID == b.ID && a.Label == b.Label }

// label describes a ready folder in a heartbeat.
func (f *folder) label(role roleState, scanning bool) string {
	label := fmt.Sprint(readyLabel, role.epoch)
	if scanning {
		label += scanningLabel
	}
	if len(role.Unmerged) > 0 {
		label += unmergedLabel
	}
	for _, name := range slices.Sorted(maps.Keys(role.Unmerged)) {
		label += fmt.Sprintf(" %s@%d", name, role.Unmerged[name].Epoch)
	}
	if t := f.top.Load(); t != nil {
		label += t.label()
	}
	if f.indexLost.Load() {
		label += lostIndexLabel
	}
	return label
}

// unmergedOf returns the epochs that follow unmergedLabel, by the name of the node.
func unmergedOf(label string) map[string]cluster.Epoch {
	_, list, _ := strings.Cut(label, unmergedLabel)
	list, _, _ = strings.Cut(list, ",")
	epochs := map[string]cluster.Epoch{}
	for field := range strings.FieldsSeq(list) {
		name, number, _ := strings.Cut(field, "@")
		var epoch cluster.Epoch
		if _, err := fmt.Sscanf(number, "%d", &epoch); err == nil {
			epochs[name] = epoch
		}
	}
	return epochs
}

// isScanningLong reports whether a large file waits to be hashed, or any scan takes long.
func (f *folder) isScanningLong() bool {
	s, _ := f.state()
	return s != nil && (s.large.lag().Changes > 0 || s.small.backlog().Changes > 0)
}

// receiveTops stores the tops of a heartbeat.
func (l *link) receiveTops(folders []protocol.Folder) {
	tops := map[string]top{}
	for _, c := range folders {
		if t, found := topOf(c.Label); found {
			tops[c.ID] = t
		}
	}
	if !reflect.DeepEqual(l.tops.Swap(&tops), &tops) {
		l.engine.topsChanged.notify()
		l.engine.changed.notify()
	}
}

// announce sends the changes of a folder, and reports whether the folder was ready before them.
func (l *link) announce(f *folder) (ready bool) {
	var entries []*replica.Entry
	f.with(func(r *replica.Replica) { ready, entries = f.ready != nil, r.Peer(l.peer.name).Announcements() })
	for page := range slices.Chunk(entries, entriesPerPage) {
		update := &protocol.IndexUpdate{Folder: f.ID, Files: make([]protocol.FileInfo, len(page))}
		for i, e := range page {
			update.Files[i] = toWire(e)
		}
		if l.bep.IndexUpdate(context.Background(), update) != nil {
			return false // the connection has ended
		}
	}
	return ready
}

// The remaining methods implement protocol.Model. An error ends the connection, except in Request.

func (l *link) ClusterConfig(_ protocol.Connection, config *protocol.ClusterConfig) error {
	<-l.opened
	l.receiveTops(config.Folders) // first, or a wait could miss the top of a folder that is ready
	beat, readyFolders := heartbeat{at: time.Now()}, map[string]bool{}
	var starting []string
	for _, c := range config.Folders {
		if c.Label == startingLabel {
			starting = append(starting, c.ID)
			continue
		}
		_, err := fmt.Sscanf(c.Label, readyLabel+"%d", &beat.epoch)
		readyFolders[c.ID] = err == nil
		if l.engine.folder(c.ID) == nil {
			beat.unlisted = c.ID
		}
		for name, epoch := range unmergedOf(c.Label) {
			if _, isMember := l.engine.network.all()[name]; isMember {
				l.engine.role.noteUnmerged(name, l.peer.name, takeover{At: beat.at, Epoch: epoch})
			}
		}
		beat.scanning = beat.scanning || strings.Contains(c.Label, scanningLabel)
		beat.indexLost = beat.indexLost || strings.HasSuffix(c.Label, lostIndexLabel)
	}
	if len(readyFolders) > 0 {
		l.noteEpoch(&beat) // first, or a replaced node could decide on the peer's files
	}
	all, changed := true, false
	for _, f := range l.engine.folders {
		ready := readyFolders[f.ID]
		f.with(func(r *replica.Replica) {
			p := r.Peer(l.peer.name)
			all, changed = all && ready, changed || p.Ready() != ready
			p.SetReady(ready)
		})
	}
	l.starting.Store(&starting)
	if all {
		l.peer.heard.Store(&beat)
	}
	if changed {
		l.engine.changed.notify()
	}
	return nil
}

// noteEpoch stores a heartbeat that has an epoch. That epoch may end this node's role.
func (l *link) noteEpoch(beat *heartbeat) {
	if l.peer.latest.Swap(beat).recentEpoch() != beat.epoch {
		for _, f := range l.engine.folders {
			f.applyRole()
		}
	}
}

func (l *link) IndexUpdate(_ protocol.Connection, update *protocol.IndexUpdate) error {
	f := l.engine.folder(update.Folder)
	if f == nil {
		return nil
	}
	var entries []*replica.Entry
	for _, file := range update.Files {
		e, err := fromWire(file, l.owners)
		if err != nil {
			return err
		}
		// Nothing is taken from a runner, and it could choose a name that takes hours to match.
		// The deletion of an ignored name is taken, or the two indexes would differ for ever. It
		// leaves an ignored file on the disk alone.
		mayIgnore := !l.peer.runner && e.State != replica.Deleted
		if mayIgnore && f.patterns.Ignores(e.Name, e.IsDir() || e.State != replica.Present) {
			e = &replica.Entry{Name: e.Name}
		}
		entries = append(entries, e)
	}
	f.update(func(r *replica.Replica) {
		p, now := r.Peer(l.peer.name), time.Now()
		for _, e := range entries {
			p.Receive(e, now)
		}
	})
	return nil
}

// Request serves a block of a file that is in the index. The peer checks its hash.
func (l *link) Request(_ protocol.Connection, r *protocol.Request) (protocol.RequestResponse, error) {
	f := l.engine.folder(r.Folder)
	name, err := decodeName(r.Name)
	if err != nil || f == nil || f.entry(name).State != replica.Present || r.Size < 0 || r.Size > protocol.MaxBlockSize {
		return nil, protocol.ErrNoSuchFile
	}
	select {
	case l.serving[f.ID] <- struct{}{}:
	case <-l.ended: // any number of requests may wait here
		return nil, protocol.ErrClosed
	}
	answer := response{serving: l.serving[f.ID]}
	if data, ok := l.engine.hot.Get(string(r.Hash)); ok {
		answer.data = data
		return answer, nil
	}
	if answer.data, err = f.readForPeer(name, r); err != nil {
		answer.Close()
		return nil, protocol.ErrNoSuchFile
	}
	return answer, nil
}

func (l *link) Closed(_ protocol.Connection, err error) {
	l.peer.log.Info("disconnected", "peer", l.peer.name, "reason", err)
	close(l.ended)
}

func (*link) Index(protocol.Connection, *protocol.Index) error                       { return nil }
func (*link) DownloadProgress(protocol.Connection, *protocol.DownloadProgress) error { return nil }

// response holds its place in the semaphore until the block is sent.
type response struct {
	data    []byte
	serving chan struct{}
}

func (r response) Data() []byte { return r.data }
func (r response) Close()       { <-r.serving }
func (r response) Wait()        {}
