package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"time"
)

// During a CA rotation, members trust two CAs. ca.crt then holds both, the signing CA first.

// NextCAKeyFile returns the path of the next CA's key. Managers keep the key there until every
// member trusts that CA.
func (d Dir) NextCAKeyFile() string { return d.CAKeyFile() + ".next" }

// cas returns the trusted CAs, the signing CA first.
func (d Dir) cas() ([]*x509.Certificate, error) {
	text, err := d.CA()
	if err != nil {
		return nil, err
	}
	all, err := parseCAs(text)
	if err != nil {
		return nil, fmt.Errorf("certificate %w", d.corruptError(d.CAFile(), err))
	}
	return all, nil
}

// Pool returns the CAs that this node trusts now.
func (d Dir) Pool() (*x509.CertPool, error) {
	_, pool, err := (&caCache{dir: d}).get()
	return pool, err
}

// parseCAs parses one or more certificates, and rejects any other PEM block.
func parseCAs(text []byte) (all []*x509.Certificate, err error) {
	for rest := bytes.TrimSpace(text); len(rest) > 0 || len(all) == 0; rest = bytes.TrimSpace(rest) {
		var b *pem.Block
		b, rest = pem.Decode(rest)
		if b == nil || b.Type != blockCert {
			return nil, fmt.Errorf("expected only PEM blocks of type %s", blockCert)
		}
		ca, err := x509.ParseCertificate(b.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, ca)
	}
	return all, nil
}

// caForKey returns the CA that key belongs to, or nil.
func caForKey(cas []*x509.Certificate, key *ecdsa.PrivateKey) *x509.Certificate {
	for _, ca := range cas {
		if key.PublicKey.Equal(ca.PublicKey) {
			return ca
		}
	}
	return nil
}

// signerOf returns the CA that signed cert, or nil.
func signerOf(cert *x509.Certificate, cas []*x509.Certificate) *x509.Certificate {
	for _, ca := range cas {
		if cert.CheckSignatureFrom(ca) == nil {
			return ca
		}
	}
	return nil
}

// SeeOtherCA ends the errors about a member whose CAs block a rotation.
const SeeOtherCA = `see "If a member trusts another CA" in docs/guides/certificates.md`

// Trust replaces the trusted CAs with casPEM, whose first CA is the signing one. Managers also pass
// a key: that of the signing CA, or that of the next CA, which goes to NextCAKeyFile.
//
// The error wraps ErrMismatch if none of the CAs signed this node's certificate, or the key belongs
// to none of them. During a rotation, Trust refuses a third CA. It is idempotent.
func (d Dir) Trust(casPEM, keyPEM []byte) error {
	cas, err := parseCAs(casPEM)
	if err != nil {
		return fmt.Errorf("trust CAs: %w", err)
	}
	text, err := d.Cert()
	if err != nil {
		return err
	}
	own, err := parseCert(text)
	if err != nil {
		return fmt.Errorf("certificate %w", d.corruptError(d.CertFile(), err))
	}
	if signerOf(own, cas) == nil {
		return fmt.Errorf("trust CAs: %w: none of them signed the certificate of %s", ErrMismatch, own.Subject.CommonName)
	}
	now, _ := d.cas() // a damaged file may be replaced
	// Compare the keys, because a manager may have extended a CA.
	isUnknown := func(ca *x509.Certificate) bool {
		return !slices.ContainsFunc(now, func(known *x509.Certificate) bool { return hasPin(known, pinOf(ca)) })
	}
	if len(now) > 1 && slices.ContainsFunc(cas, isUnknown) {
		return errors.New("trust CAs: another rotation of the CA has begun; if it never ends, " + SeeOtherCA)
	}
	signs := true
	if len(keyPEM) > 0 {
		key, err := parseKey(keyPEM)
		if err != nil {
			return fmt.Errorf("trust CAs: key: %w", err)
		}
		of := caForKey(cas, key)
		if of == nil {
			return fmt.Errorf("trust CAs: %w: the key belongs to none of them", ErrMismatch)
		}
		file := d.CAKeyFile()
		if signs = of == cas[0]; !signs {
			file = d.NextCAKeyFile()
		}
		// Write the key first. After a crash between the two writes, the new key still matches a CA in
		// the previous list. In the other order, the old key might match none.
		if err := d.write(file, keyPEM, private); err != nil {
			return err
		}
	}
	if err := d.write(d.CAFile(), casPEM, public); err != nil {
		return err
	}
	if !signs {
		return nil
	}
	if err := os.Remove(d.NextCAKeyFile()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("trust CAs: %w", err)
	}
	return nil
}

// Succession is a CA rotation: the new CA and the one that it replaces.
type Succession struct {
	Old, New []byte // PEM
	Key      []byte // of New, PEM
	// Begun means that this node already trusts both. New may then be the old CA: a manager that has
	// switched to the new CA looks like one that joined before the switch.
	Begun bool
}

// Succession creates a new CA in memory only. If a rotation is in progress on this node, it returns
// that rotation instead.
func (d Dir) Succession(clusterID string) (s Succession, err error) {
	cas, err := d.cas()
	if err != nil {
		return s, err
	}
	if _, _, err := d.authority(time.Now()); err != nil && len(cas) == 1 {
		return s, err
	}
	next, err := d.key(d.NextCAKeyFile(), false)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return s, err
	}
	of := cas[0]
	switch {
	case err == nil && len(cas) > 1 && caForKey(cas, next) != nil:
		of = caForKey(cas, next)
		s.Key, err = read(d.NextCAKeyFile())
	case len(cas) > 1:
		s.Key, err = d.CAKey()
	default:
		return d.newSuccession(cas[0], clusterID)
	}
	s.Begun, s.New = true, encodePEM(blockCert, of.Raw)
	for _, ca := range cas {
		if !ca.Equal(of) {
			s.Old = append(s.Old, encodePEM(blockCert, ca.Raw)...)
		}
	}
	return s, err
}

func (d Dir) newSuccession(old *x509.Certificate, clusterID string) (s Succession, err error) {
	key, text, err := newKey()
	if err != nil {
		return s, err
	}
	s.Key, s.Old = text, encodePEM(blockCert, old.Raw)
	s.New, err = makeCA(clusterID, key, time.Now())
	return s, err
}

// caCache holds the trusted CAs, and reloads them when their file is replaced.
type caCache struct {
	dir Dir

	mu   sync.Mutex
	cas  []*x509.Certificate
	pool *x509.CertPool
	seen stamp
}

// get returns the current CAs. It keeps the old ones while the new ones cannot be loaded.
func (t *caCache) get() ([]*x509.Certificate, *x509.CertPool, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now, err := stampOf(t.dir.CAFile())
	if t.cas != nil && (err != nil || now == t.seen) {
		return t.cas, t.pool, nil
	}
	cas, err := t.dir.cas()
	if err != nil {
		if t.cas != nil {
			return t.cas, t.pool, nil
		}
		return nil, nil, err
	}
	pool := x509.NewCertPool()
	for _, ca := range cas {
		pool.AddCert(ca)
	}
	t.cas, t.pool, t.seen = cas, pool, now
	return cas, pool, nil
}

// verify verifies a server as tls.Config.RootCAs would, but against the current CAs.
func (t *caCache) verify(c tls.ConnectionState, server string) error {
	_, pool, err := t.get()
	if err != nil {
		return err
	}
	if len(c.PeerCertificates) == 0 {
		return errors.New("the server presented no certificate")
	}
	if isPostgres(c.PeerCertificates[0]) {
		return errPostgresCert
	}
	between := x509.NewCertPool()
	for _, ca := range c.PeerCertificates[1:] {
		between.AddCert(ca)
	}
	_, err = c.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: pool, Intermediates: between, DNSName: server})
	if err != nil {
		return &tls.CertificateVerificationError{UnverifiedCertificates: c.PeerCertificates, Err: err}
	}
	return nil
}
