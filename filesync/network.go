package filesync

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	dialEvery        = 250 * time.Millisecond
	dialTimeout      = time.Second
	handshakeTimeout = 5 * time.Second
	verifyEvery      = 2 * time.Second // the certificate of a connected peer
	peerLogBurst     = 20              // lines
)

// network keeps one connection to each other member. Of two members, the one whose name sorts
// first dials. It is safe for concurrent use, but for setMembers.
type network struct {
	engine *Engine
	ctx    context.Context
	tls    *tls.Config

	mu    sync.Mutex
	peers map[string]*peer
}

// member is what the cluster has registered about a peer.
type member struct {
	name, address, key string
	runner             bool
}

// peer is a member and the goroutine that serves it.
type peer struct {
	member
	log     *slog.Logger // limited: a peer chooses how often it connects, and the reason for each end
	inbound chan *tls.Conn
	stop    func() // returns when the connection has ended
	link    atomic.Pointer[link]
	heard   atomic.Pointer[heartbeat] // the last one in which all its folders were ready
	latest  atomic.Pointer[heartbeat] // the last one in which any was
}

// heartbeat means that a peer has announced everything it had when it learned of an epoch.
type heartbeat struct {
	at        time.Time
	epoch     cluster.Epoch
	scanning  bool   // its index lacks changes that it still reads, or withholds
	indexLost bool   // of one of its folders
	unlisted  string // the ID of one of its folders that this node does not have
}

// recentEpoch returns the epoch of a heartbeat, or zero if it is nil or over a minute old. After a
// revert of the voters, a peer that has left may have known a later epoch than the active node's.
func (h *heartbeat) recentEpoch() cluster.Epoch {
	if h == nil || time.Since(h.at) > time.Minute {
		return 0
	}
	return h.epoch
}

func newNetwork(ctx context.Context, e *Engine) *network {
	return &network{engine: e, ctx: ctx, tls: e.opts.tlsConfig()}
}

// all returns the peers by name. The caller must not change the map.
func (n *network) all() map[string]*peer {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.peers
}

// membersOf returns the members that a node exchanges files with.
func membersOf(v cluster.View, self string, selfIsRunner bool) map[string]member {
	members := map[string]member{}
	for name, node := range v.Nodes {
		_, removed := v.Removed[name]
		if runner := node.Kind != cluster.Manager; !removed && node.Kind != cluster.Witness && name != self && !(runner && selfIsRunner) {
			members[name] = member{name, net.JoinHostPort(node.Address, strconv.Itoa(node.Ports.FileSync)), node.Key, runner}
		}
	}
	return members
}

// setMembers disconnects members that have left or have a new key, and connects new ones.
func (n *network) setMembers(v cluster.View) {
	members, peers := membersOf(v, n.engine.opts.Name, n.engine.opts.Runner), map[string]*peer{}
	for name, p := range n.all() {
		if members[name] == p.member {
			peers[name] = p
			continue
		}
		p.stop()
		for _, f := range n.engine.folders {
			f.update(func(r *replica.Replica) { r.Forget(name) })
		}
	}
	for name, m := range members {
		if peers[name] == nil {
			peers[name] = n.start(m)
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.peers = peers
}

func (n *network) start(m member) *peer {
	ctx, cancel := context.WithCancel(n.ctx)
	done := make(chan struct{})
	p := &peer{member: m, inbound: make(chan *tls.Conn), stop: func() { cancel(); <-done }}
	p.log = logs.Throttle(logs.CutValues(n.engine.opts.Logger, logs.Short), peerLogBurst)
	n.engine.running.Go(func() {
		defer close(done)
		for ctx.Err() == nil {
			for conn := n.connect(ctx, p); conn != nil; {
				conn = n.serve(ctx, p, conn)
			}
		}
	})
	return p
}

// connect waits for the peer to dial, or dials it. It returns nil if that fails.
func (n *network) connect(ctx context.Context, p *peer) *tls.Conn {
	var dial <-chan time.Time
	if n.engine.opts.Name < p.name {
		dial = time.After(dialEvery)
	}
	select {
	case <-ctx.Done():
		return nil
	case conn := <-p.inbound:
		return conn
	case <-dial:
	}
	raw, err := (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "tcp", p.address)
	if err != nil {
		return nil
	}
	conn := tls.Client(raw, n.tls)
	if n.identify(ctx, conn) != p {
		raw.Close()
		return nil
	}
	return conn
}

// serve uses a connection until it ends or its certificate is no longer valid. If the peer dials
// meanwhile, it has restarted and the old connection is dead; then serve returns the new one.
func (n *network) serve(ctx context.Context, p *peer, conn *tls.Conn) (next *tls.Conn) {
	l := openLink(n.engine, p, conn)
	defer l.close()
	verify := time.NewTicker(verifyEvery)
	defer verify.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.ended:
			return nil
		case next = <-p.inbound:
			return next
		case <-verify.C:
			if n.engine.opts.verify(conn.ConnectionState()) != nil {
				return nil
			}
		}
	}
}

func (n *network) accept(listener net.Listener) {
	n.engine.running.Go(func() { <-n.ctx.Done(); listener.Close() })
	for n.ctx.Err() == nil {
		raw, err := listener.Accept()
		if err != nil {
			_ = wait.Sleep(n.ctx, dialEvery)
			continue
		}
		n.engine.running.Go(func() {
			conn := tls.Server(raw, n.tls)
			if p := n.identify(n.ctx, conn); p != nil {
				select {
				case p.inbound <- conn:
					return
				case <-n.ctx.Done():
				case <-time.After(handshakeTimeout):
				}
			}
			raw.Close()
		})
	}
}

// identify does the handshakes, and returns the member whose name, key and kind the other side
// has shown, or nil.
func (n *network) identify(ctx context.Context, conn *tls.Conn) *peer {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { conn.NetConn().Close() })()
	hello := protocol.Hello{DeviceName: n.engine.opts.Name, ClientName: "understudy", Timestamp: time.Now().UnixNano()}
	if _, err := protocol.ExchangeHello(conn, hello); err != nil {
		n.engine.opts.Logger.Debug("handshake failed", "address", conn.RemoteAddr(), "error", err)
		return nil
	}
	cert := conn.ConnectionState().PeerCertificates[0]
	runner := slices.Contains(cert.Subject.OrganizationalUnit, string(cluster.Runner))
	if p := n.all()[cert.Subject.CommonName]; p != nil && p.key == cluster.KeyID(cert.RawSubjectPublicKeyInfo) && p.runner == runner {
		return p
	}
	n.engine.opts.Logger.Debug("refused a certificate that matches no member", "name", cert.Subject.CommonName)
	return nil
}

// request fetches a block from a peer.
func (n *network) request(ctx context.Context, name string, r *protocol.Request) ([]byte, error) {
	if p := n.all()[name]; p != nil {
		if l := p.link.Load(); l != nil {
			ctx, cancel := context.WithTimeout(ctx, requestTimeout)
			defer cancel()
			return l.bep.Request(ctx, r)
		}
	}
	return nil, errors.New(name + " is not connected")
}

// lastHeard returns when a peer last said that all its folders are ready, if it ever has.
func (n *network) lastHeard(name string) heartbeat {
	if p := n.all()[name]; p != nil && p.heard.Load() != nil {
		return *p.heard.Load()
	}
	return heartbeat{}
}

// knowsEpochAfter reports whether another manager has seen the leader lock taken in a later epoch.
func (n *network) knowsEpochAfter(epoch cluster.Epoch) bool {
	return slices.ContainsFunc(n.managers(), func(name string) bool { return n.lastHeard(name).epoch > epoch })
}

// managers returns the names of the other managers, sorted.
func (n *network) managers() (names []string) {
	for name, p := range n.all() {
		if !p.runner {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}
