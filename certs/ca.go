package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/subtle"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	lifeOfCA   = 10 * 365 * 24 * time.Hour
	lifeOfNode = 2 * 365 * 24 * time.Hour

	// backdate lets nodes with a slow clock accept a new certificate.
	backdate = time.Hour

	// consulServer is the name that Consul servers expect from each other:
	// server.DATACENTER.DOMAIN.
	consulServer = "server.understudy.consul"
)

// Errors that callers can check with errors.Is.
var (
	// ErrWrongPin means that the CA does not match the pin in the join token.
	ErrWrongPin = errors.New("the cluster's CA does not match the token")
	// ErrNotManager means that a joining host reached a runner or a witness.
	ErrNotManager = errors.New("this member is not a manager and cannot admit nodes; give the address of a manager")
	// ErrWrongAddress means that a joining host reached a different member than it dialed.
	ErrWrongAddress = errors.New("another member of the cluster answered")
	// ErrNoCA means that this node has no CA key, so it cannot sign.
	ErrNoCA = errors.New("this node does not hold the CA key")
	// ErrBadRequest means that a CSR is malformed or asks for more than a node may have.
	ErrBadRequest = errors.New("certificate request refused")
	// ErrMismatch means that a certificate does not match its key or the CA.
	ErrMismatch = errors.New("certificate mismatch")
)

// NewCA creates the CA of a new cluster. It keeps an existing valid CA, and completes an
// interrupted attempt.
func (d Dir) NewCA(clusterID string) error { return d.newCA(clusterID, time.Now()) }

func (d Dir) newCA(clusterID string, now time.Time) error {
	if _, err := os.Stat(d.CAFile()); err == nil {
		_, _, err := d.authority(now)
		return err
	} else if !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("make CA: %w", err)
	}
	key, err := d.key(d.CAKeyFile(), true)
	if err != nil {
		return err
	}
	text, err := makeCA(clusterID, key, now)
	if err != nil {
		return err
	}
	return d.write(d.CAFile(), text, public)
}

// makeCA returns a self-signed CA certificate as PEM.
func makeCA(clusterID string, key crypto.Signer, now time.Time) ([]byte, error) {
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{CommonName: "understudy cluster " + clusterID},
		NotBefore:             now.Add(-backdate),
		NotAfter:              now.Add(lifeOfCA),
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true, // signs nodes, not further CAs
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("make CA: %w", err)
	}
	return encodePEM(blockCert, der), nil
}

// authority returns the CA that this node signs with, and its key. It fails if the node has no CA
// key or the CA has expired.
func (d Dir) authority(now time.Time) (*x509.Certificate, crypto.Signer, error) {
	cas, err := d.cas()
	if err != nil {
		return nil, nil, err
	}
	ca := cas[0]
	key, err := d.key(d.CAKeyFile(), false)
	if err == nil {
		if of := caForKey(cas, key); of != nil {
			ca = of
		}
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil, ErrNoCA
	case err != nil:
		return nil, nil, err
	case !key.PublicKey.Equal(ca.PublicKey):
		return nil, nil, fmt.Errorf("CA key: %w: it is not the key of %s", ErrMismatch, d.CAFile())
	case !ca.IsCA:
		return nil, nil, fmt.Errorf("%s: %w: not a CA", d.CAFile(), ErrMismatch)
	case now.After(ca.NotAfter):
		return nil, nil, fmt.Errorf("the CA expired on %s; "+
			"if this host's clock is right, run 'sudo understudy certs rotate --offline' on each manager",
			ca.NotAfter.Format(time.DateOnly))
	}
	return ca, key, nil
}

// ca returns the signing CA.
func (d Dir) ca() (*x509.Certificate, error) {
	cas, err := d.cas()
	if err != nil {
		return nil, err
	}
	return cas[0], nil
}

// Pin identifies the CA by its public key: "sha256:" followed by the hex SHA-256 of the
// certificate's SubjectPublicKeyInfo.
func (d Dir) Pin() (string, error) {
	ca, err := d.ca()
	if err != nil {
		return "", err
	}
	return pinOf(ca), nil
}

const pinPrefix = "sha256:"

func pinOf(ca *x509.Certificate) string { return pinPrefix + hexSum(ca.RawSubjectPublicKeyInfo) }

func hasPin(ca *x509.Certificate, pin string) bool {
	return ca.IsCA && subtle.ConstantTimeCompare([]byte(pinOf(ca)), []byte(pin)) == 1
}

// Request returns a CSR for this node as PEM. It creates the node's key if there is none.
func (d Dir) Request(name, ip string) ([]byte, error) {
	addr, err := checkIdentity(name, ip)
	if err != nil {
		return nil, fmt.Errorf("make certificate request: %w", err)
	}
	key, err := d.key(d.KeyFile(), true)
	if err != nil {
		return nil, err
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{
		Subject: pkix.Name{CommonName: name}, DNSNames: []string{name}, IPAddresses: []net.IP{addr},
	}, key)
	if err != nil {
		return nil, fmt.Errorf("make certificate request: %w", err)
	}
	return encodePEM(blockCSR, der), nil
}

func checkIdentity(name, ip string) (net.IP, error) {
	if err := cluster.CheckName(name); err != nil {
		return nil, err
	}
	if err := cluster.CheckAddress(ip); err != nil {
		return nil, err
	}
	return net.ParseIP(ip), nil
}

// RequestKey verifies a CSR's signature and returns the ID of its key, the hex SHA-256 of its
// SubjectPublicKeyInfo. The error wraps ErrBadRequest.
func RequestKey(csrPEM []byte) (string, error) {
	csr, err := parseCSR(csrPEM)
	if err != nil {
		return "", err
	}
	return cluster.KeyID(csr.RawSubjectPublicKeyInfo), nil
}

func parseCSR(csrPEM []byte) (*x509.CertificateRequest, error) {
	der, err := decodePEM(blockCSR, csrPEM)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	csr, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	if key, ok := csr.PublicKey.(*ecdsa.PublicKey); !ok || key.Curve != elliptic.P256() {
		return nil, fmt.Errorf("%w: its key is not ECDSA P-256", ErrBadRequest)
	}
	if err := csr.CheckSignature(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	return csr, nil
}

// Sign returns a certificate, as PEM, for the node name at ip. The CSR must ask for exactly that
// name and address; Sign decides everything else. A runner's certificate has OU=runner and lacks
// the name of Consul's servers. The error wraps ErrBadRequest, or ErrNoCA without the CA key.
//
// A witness's certificate has OU=witness and no address, not even 127.0.0.1. Members and PostgreSQL
// verify a server by its address, so a witness cannot pass for a manager, whatever it writes into
// Consul.
func (d Dir) Sign(csrPEM []byte, name, ip string, kind cluster.Kind) ([]byte, error) {
	return d.sign(csrPEM, name, ip, kind, time.Now())
}

func (d Dir) sign(csrPEM []byte, name, ip string, kind cluster.Kind, now time.Time) ([]byte, error) {
	ca, caKey, err := d.authority(now)
	if err != nil {
		return nil, fmt.Errorf("sign certificate of %s: %w", name, err)
	}
	addr, err := checkIdentity(name, ip)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	csr, err := parseCSR(csrPEM)
	if err != nil {
		return nil, err
	}
	if err := asksOnlyFor(csr, name, addr); err != nil {
		return nil, err
	}
	subject, hosts := pkix.Name{CommonName: name}, []string{name, "localhost"}
	if kind.Votes() {
		hosts = append(hosts, consulServer)
	}
	if kind != cluster.Manager {
		subject.OrganizationalUnit = []string{string(kind)}
	}
	if kind == cluster.Witness {
		addr = nil
	}
	return issue(ca, caKey, leaf{subject, hosts, addr, netip.Addr{}, csr.PublicKey}, now)
}

var loopback = net.IPv4(127, 0, 0, 1)

// leaf holds the subject, names and key of a certificate to issue.
type leaf struct {
	subject pkix.Name
	hosts   []string
	addr    net.IP     // nil for a witness
	shared  netip.Addr // the cluster's address, or zero
	key     crypto.PublicKey
}

func (l leaf) addresses() []net.IP {
	if l.addr == nil {
		return nil
	}
	ips := []net.IP{l.addr}
	if !l.addr.Equal(loopback) {
		ips = append(ips, loopback)
	}
	if l.shared.IsValid() {
		ips = append(ips, l.shared.AsSlice())
	}
	return ips
}

// issue signs a certificate for servers and clients, and returns it as PEM.
func issue(ca *x509.Certificate, caKey crypto.Signer, l leaf, now time.Time) ([]byte, error) {
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	end := now.Add(lifeOfNode)
	if end.After(ca.NotAfter) {
		end = ca.NotAfter
	}
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber:          serial,
		Subject:               l.subject,
		NotBefore:             now.Add(-backdate),
		NotAfter:              end,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		DNSNames:              l.hosts,
		IPAddresses:           l.addresses(),
	}, ca, l.key, caKey)
	if err != nil {
		return nil, fmt.Errorf("sign certificate of %s: %w", l.subject.CommonName, err)
	}
	return encodePEM(blockCert, der), nil
}

var oidSubjectAltName = asn1.ObjectIdentifier{2, 5, 29, 17}

func asksOnlyFor(csr *x509.CertificateRequest, name string, ip net.IP) error {
	subject := len(csr.Subject.Names) == 1 && csr.Subject.CommonName == name
	names := slices.Equal(csr.DNSNames, []string{name}) && len(csr.EmailAddresses) == 0 && len(csr.URIs) == 0
	ips := len(csr.IPAddresses) == 1 && csr.IPAddresses[0].Equal(ip)
	extensions := len(csr.Extensions) == 1 && csr.Extensions[0].Id.Equal(oidSubjectAltName)
	if !subject || !names || !ips || !extensions {
		return fmt.Errorf("%w: it must ask only for node %s at %s", ErrBadRequest, name, ip)
	}
	return nil
}

func serialNumber() (*big.Int, error) {
	n, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
	if err != nil {
		return nil, fmt.Errorf("make serial number: %w", err)
	}
	return n.Add(n, big.NewInt(1)), nil
}

// Install stores the CA and this node's certificate. If the CA did not sign the certificate for
// this node's key, it changes nothing and the error wraps ErrMismatch.
func (d Dir) Install(caPEM, certPEM []byte) error {
	cas, err := parseCAs(caPEM)
	if err != nil {
		return fmt.Errorf("install certificate: CA: %w", err)
	}
	cert, err := parseCert(certPEM)
	if err != nil {
		return fmt.Errorf("install certificate: %w", err)
	}
	key, err := d.key(d.KeyFile(), false)
	if err != nil {
		return fmt.Errorf("install certificate: %w", err)
	}
	if !key.PublicKey.Equal(cert.PublicKey) {
		return fmt.Errorf("install certificate: %w: it is not for the key of this node", ErrMismatch)
	}
	ca := signerOf(cert, cas)
	if ca == nil {
		ca = cas[0]
	}
	if err := verify(cert, ca, x509.ExtKeyUsageAny, time.Now()); err != nil {
		return fmt.Errorf("install certificate: %w: %w", ErrMismatch, err)
	}
	if err := d.write(d.CAFile(), caPEM, public); err != nil {
		return err
	}
	return d.write(d.CertFile(), certPEM, public)
}

// InstallCAKey stores the CA's key on a manager. The key must belong to an installed CA.
func (d Dir) InstallCAKey(keyPEM []byte) error {
	cas, err := d.cas()
	if err != nil {
		return fmt.Errorf("install CA key: %w", err)
	}
	key, err := parseKey(keyPEM)
	if err != nil {
		return fmt.Errorf("install CA key: %w", err)
	}
	if caForKey(cas, key) == nil {
		return fmt.Errorf("install CA key: %w: it is not the key of %s", ErrMismatch, d.CAFile())
	}
	return d.write(d.CAKeyFile(), keyPEM, private)
}

// verify checks that ca signed cert, that both are valid at that time, and that cert allows usage.
func verify(cert, ca *x509.Certificate, usage x509.ExtKeyUsage, then time.Time) error {
	roots := x509.NewCertPool()
	roots.AddCert(ca)
	_, err := cert.Verify(x509.VerifyOptions{Roots: roots, CurrentTime: then, KeyUsages: []x509.ExtKeyUsage{usage}})
	return err
}
