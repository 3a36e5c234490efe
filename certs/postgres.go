package certs

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"time"
)

// postgresUnit is the organizational unit in the certificate of a PostgreSQL server. Every
// database superuser can read that server's key, so the certificate must not pass for a node's.
const postgresUnit = "postgres"

// postgresNames are the managers' names in Consul's DNS. No node's certificate has them, so clients
// with sslmode=verify-full reach a manager's PostgreSQL, whatever a witness writes into Consul.
var postgresNames = []string{"active.understudy.service.consul", "standby.understudy.service.consul", "understudy.service.consul"}

var errPostgresCert = errors.New("the server presented a certificate of PostgreSQL, not of a node")

func isPostgres(cert *x509.Certificate) bool {
	return slices.Contains(cert.Subject.OrganizationalUnit, postgresUnit)
}

// IssuePostgres creates a key and a certificate for PostgreSQL on the manager name at ip. The
// certificate also names the cluster's address, unless that is zero. IssuePostgres returns both as
// one PEM text and stores nothing. The error wraps ErrNoCA on a runner.
func (d Dir) IssuePostgres(name, ip string, shared netip.Addr) ([]byte, error) {
	now := time.Now()
	ca, caKey, err := d.authority(now)
	if err != nil {
		return nil, fmt.Errorf("sign certificate of PostgreSQL: %w", err)
	}
	addr, err := checkIdentity(name, ip)
	if err != nil {
		return nil, fmt.Errorf("sign certificate of PostgreSQL: %w", err)
	}
	key, keyPEM, err := newKey()
	if err != nil {
		return nil, err
	}
	subject := pkix.Name{CommonName: name, OrganizationalUnit: []string{postgresUnit}}
	hosts := append([]string{name, "localhost"}, postgresNames...)
	cert, err := issue(ca, caKey, leaf{subject, hosts, addr, shared, key.Public()}, now)
	if err != nil {
		return nil, err
	}
	return append(keyPEM, cert...), nil
}

// sslRequest is the message with which a client asks PostgreSQL for TLS.
const sslRequest = "\x00\x00\x00\x08\x04\xd2\x16\x2f"

// PostgresInfo describes the certificate that the PostgreSQL at host:port presents, even an expired
// one. It does not log in.
func (d Dir) PostgresInfo(ctx context.Context, address string) (Info, error) {
	cas, err := d.cas()
	if err != nil {
		return Info{}, err
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return Info{}, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var answer [1]byte
	if _, err = io.WriteString(conn, sslRequest); err == nil {
		_, err = io.ReadFull(conn, answer[:])
	}
	if err != nil {
		return Info{}, cmp.Or(ctx.Err(), err)
	}
	if answer[0] != 'S' {
		return Info{}, errors.New("it does not offer TLS")
	}
	secure := tls.Client(conn, postgresTLS(cas))
	defer secure.Close()
	if err := secure.HandshakeContext(ctx); err != nil {
		return Info{}, err
	}
	return infoOf(secure.ConnectionState().PeerCertificates[0]), nil
}
