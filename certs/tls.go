package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// ServerTLS returns the TLS 1.3 configuration for understudy's listeners. The chain includes the
// CA, so that a joining node can check the pin. Client certificates are optional, and verified if
// present; see Peer. The node's certificate and the CAs are reloaded when their files change.
func (d Dir) ServerTLS() (*tls.Config, error) {
	cas, own, err := d.pair()
	if err != nil {
		return nil, fmt.Errorf("server TLS: %w", err)
	}
	var last atomic.Pointer[chain] // finding the CA would be a quarter of each handshake's work
	base := &tls.Config{
		MinVersion: tls.VersionTLS13,
		ClientAuth: tls.VerifyClientCertIfGiven,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			cert, err := own.get()
			if err != nil {
				return nil, err
			}
			known, _, err := cas.get()
			if err != nil {
				return nil, err
			}
			if c := last.Load(); c != nil && c.own == cert && slices.Equal(c.cas, known) {
				return &c.Certificate, nil
			}
			c, err := newChain(cert, known)
			if err != nil {
				return nil, err
			}
			last.Store(c)
			return &c.Certificate, nil
		},
	}
	conf := base.Clone()
	conf.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		_, pool, err := cas.get()
		if err != nil {
			return nil, err
		}
		now := base.Clone()
		now.ClientCAs = pool
		return now, nil
	}
	return conf, nil
}

// chain is this node's certificate followed by the CA that signed it, and what it was made of.
type chain struct {
	tls.Certificate
	own *tls.Certificate
	cas []*x509.Certificate
}

func newChain(own *tls.Certificate, cas []*x509.Certificate) (*chain, error) {
	leaf, err := x509.ParseCertificate(own.Certificate[0])
	if err != nil {
		return nil, err
	}
	sent := *own
	sent.Certificate = own.Certificate[:1:1]
	if ca := signerOf(leaf, cas); ca != nil {
		sent.Certificate = append(sent.Certificate, ca.Raw)
	}
	return &chain{sent, own, cas}, nil
}

// ClientTLS returns the configuration for connecting to the member serverName, a node name or an IP
// address. It presents this node's certificate.
func (d Dir) ClientTLS(serverName string) (*tls.Config, error) {
	conf, err := d.Clients()
	if err == nil && serverName == "" {
		err = errors.New("client TLS: no server name given")
	}
	if err != nil {
		return nil, err
	}
	return conf(serverName), nil
}

// Clients returns a function that works like ClientTLS, for any number of members. All its
// configurations reload this node's certificate and the CAs when their files change.
func (d Dir) Clients() (func(serverName string) *tls.Config, error) {
	cas, own, err := d.pair()
	if err != nil {
		return nil, fmt.Errorf("client TLS: %w", err)
	}
	return func(serverName string) *tls.Config {
		return &tls.Config{
			MinVersion: tls.VersionTLS13,
			ServerName: serverName,
			// VerifyConnection does the standard verification, but against the current CAs.
			InsecureSkipVerify: true,
			VerifyConnection:   func(c tls.ConnectionState) error { return cas.verify(c, serverName) },
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				return own.get()
			},
		}
	}, nil
}

// ManagerClients is like Clients, but accepts only a server with a manager's certificate.
func (d Dir) ManagerClients() (func(serverName string) *tls.Config, error) {
	members, err := d.Clients()
	if err != nil {
		return nil, err
	}
	return func(serverName string) *tls.Config {
		conf := members(serverName)
		verify := conf.VerifyConnection
		conf.VerifyConnection = func(c tls.ConnectionState) error {
			if err := verify(c); err != nil {
				return err
			}
			c.VerifiedChains = [][]*x509.Certificate{c.PeerCertificates}
			if n := Peer(&c); n.Kind != cluster.Manager {
				return fmt.Errorf("%s has the certificate of a %s, not of a manager", n.Name, n.Kind)
			}
			return nil
		}
		return conf
	}, nil
}

// BootstrapTLS returns the configuration for a joining node, which has no certificate yet. It
// accepts only the manager at the IP address, with a certificate from the CA that has this pin.
// Otherwise the handshake fails with ErrWrongPin, ErrWrongAddress or ErrNotManager.
func BootstrapTLS(pin, address string) *tls.Config {
	return pinned(pin, address, func(*x509.Certificate) time.Time { return time.Now() })
}

// ClockTLS is like BootstrapTLS, but ignores the validity period. Use it to ask a member for its
// time when the local clock may be wrong.
func ClockTLS(pin, address string) *tls.Config {
	return pinned(pin, address, func(shown *x509.Certificate) time.Time { return shown.NotAfter })
}

// checkManagerAt accepts a verified certificate only if it belongs to the manager at address.
func checkManagerAt(verified *x509.Certificate, address string) error {
	n := Peer(&tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{verified}}})
	if n.Kind != cluster.Witness && !net.ParseIP(n.Address).Equal(net.ParseIP(address)) {
		return fmt.Errorf("%w: %s, whose address is %s, not %s. The token was not sent. Give a manager's address as "+
			"'understudy cluster nodes list' shows it", ErrWrongAddress, n.Name, n.Address, address)
	}
	if n.Kind != cluster.Manager {
		return ErrNotManager
	}
	return nil
}

// pinned returns a configuration that verifies the server against a pin, at the time that at
// returns.
func pinned(pin, address string, at func(shown *x509.Certificate) time.Time) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		// Only the CA's pin is known in advance, so VerifyConnection does the verification.
		InsecureSkipVerify: true,
		VerifyConnection: func(c tls.ConnectionState) error {
			for _, ca := range c.PeerCertificates {
				if hasPin(ca, pin) {
					shown := c.PeerCertificates[0]
					if isPostgres(shown) {
						return errPostgresCert
					}
					if err := verify(shown, ca, x509.ExtKeyUsageServerAuth, at(shown)); err != nil {
						return err
					}
					return checkManagerAt(shown, address)
				}
			}
			return ErrWrongPin
		},
	}
}

// Peer returns the name, address, kind and key ID from the peer's verified certificate. They are
// empty unless the certificate is a node's. A witness's certificate has no address.
func Peer(c *tls.ConnectionState) cluster.Node {
	if c == nil || len(c.VerifiedChains) == 0 || len(c.VerifiedChains[0]) == 0 {
		return cluster.Node{}
	}
	cert := c.VerifiedChains[0][0]
	if isPostgres(cert) {
		return cluster.Node{}
	}
	n := cluster.Node{Name: cert.Subject.CommonName, Kind: cluster.Manager, Key: cluster.KeyID(cert.RawSubjectPublicKeyInfo)}
	if units := cert.Subject.OrganizationalUnit; len(units) > 0 {
		n.Kind = cluster.Kind(units[0])
	}
	if len(cert.IPAddresses) > 0 && n.Kind != cluster.Witness {
		n.Address = cert.IPAddresses[0].String()
	}
	return n
}

// UntrustedCACheck returns a function that reports whether a client was authenticated by a CA that
// this node no longer trusts. TLS checks that only once, in the handshake.
func (d Dir) UntrustedCACheck() func(*tls.ConnectionState) bool {
	current := &caCache{dir: d}
	return func(c *tls.ConnectionState) bool {
		if c == nil || len(c.VerifiedChains) == 0 {
			return false
		}
		chain := c.VerifiedChains[0]
		cas, _, err := current.get()
		return err != nil || !slices.ContainsFunc(cas, chain[len(chain)-1].Equal)
	}
}

func (d Dir) pair() (*caCache, *certCache, error) {
	cas := &caCache{dir: d}
	if _, _, err := cas.get(); err != nil {
		return nil, nil, err
	}
	own := &certCache{dir: d}
	_, err := own.get()
	return cas, own, err
}

// certCache holds this node's certificate, and reloads it when its file is replaced.
type certCache struct {
	dir Dir

	mu   sync.Mutex
	cert *tls.Certificate
	seen stamp
}

// stamp identifies a version of a file. The files are always replaced, never edited in place.
type stamp struct {
	modified time.Time
	size     int64
	inode    uint64
}

// get returns the current certificate. It keeps the old one while the new one cannot be loaded,
// because a replacement may be in progress.
func (r *certCache) get() (*tls.Certificate, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now, err := stampOf(r.dir.CertFile())
	if r.cert != nil && (err != nil || now == r.seen) {
		return r.cert, nil
	}
	cert, err := r.dir.Pair()
	if err != nil {
		if r.cert != nil {
			return r.cert, nil
		}
		return nil, err
	}
	r.cert, r.seen = &cert, now
	return r.cert, nil
}

func stampOf(file string) (stamp, error) {
	info, err := os.Stat(file)
	if err != nil {
		return stamp{}, err
	}
	return stamp{info.ModTime(), info.Size(), inode(info)}, nil
}

// postgresTLS returns a configuration that accepts a certificate of PostgreSQL from one of the CAs,
// even if it has expired. Use it only to look at that certificate.
func postgresTLS(cas []*x509.Certificate) *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		InsecureSkipVerify: true, // VerifyConnection does the verification
		VerifyConnection: func(c tls.ConnectionState) error {
			if shown := c.PeerCertificates[0]; !isPostgres(shown) || signerOf(shown, cas) == nil {
				return errors.New("the cluster's CA has not issued its certificate for PostgreSQL")
			}
			return nil
		},
	}
}
