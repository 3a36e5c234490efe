package supervisor

import (
	"encoding/json"
	"io"
	"net"
	"time"

	"github.com/understudy-ha/understudy/services"
)

// FarewellMax is how long inhibitors may delay a shutdown.
const FarewellMax = 10 * time.Second

// inhibitor is a client that is notified of a shutdown before any unit stops.
type inhibitor struct {
	conn net.Conn
	gone chan struct{} // closed when the client disconnects
}

// inhibit registers a client that delays the shutdown until it disconnects.
func (s *Supervisor) inhibit(conn net.Conn) {
	i := &inhibitor{conn, make(chan struct{})}
	s.mu.Lock()
	s.inhibitors[i] = struct{}{}
	s.mu.Unlock()
	s.log.Info("shutdown inhibitor registered")
	_, _ = io.Copy(io.Discard, conn)
	s.mu.Lock()
	delete(s.inhibitors, i)
	s.mu.Unlock()
	close(i.gone)
}

// notifyInhibitors notifies all inhibitors of the shutdown, and waits for them.
func (s *Supervisor) notifyInhibitors() {
	s.mu.Lock()
	var inhibitors []*inhibitor
	for i := range s.inhibitors {
		inhibitors = append(inhibitors, i)
	}
	s.mu.Unlock()
	late := time.After(FarewellMax)
	for _, i := range inhibitors {
		_ = json.NewEncoder(i.conn).Encode(services.Response{}) // a disconnect closes i.gone
	}
	for _, i := range inhibitors {
		select {
		case <-i.gone:
		case <-late:
			s.log.Warn("shutdown inhibitors timed out")
			return
		}
	}
}
