package certs

import (
	"crypto/x509"
	"fmt"
	"time"
)

// Info summarizes a certificate.
type Info struct {
	Name        string    `json:"name"` // of the node, or of the cluster's CA
	NotBefore   time.Time `json:"not_before"`
	NotAfter    time.Time `json:"not_after"`
	Fingerprint string    `json:"fingerprint"` // SHA-256, hex
}

// RenewsAt returns when a node renews this certificate: after two thirds of its lifetime.
func (i Info) RenewsAt() time.Time { return i.NotBefore.Add(i.NotAfter.Sub(i.NotBefore) * 2 / 3) }

// Trusted describes this node's certificate and the CAs that it trusts, the signing CA first.
// Signer is the fingerprint of the CA that signed Own.
type Trusted struct {
	Own    Info   `json:"own"`
	Signer string `json:"signer"`
	CAs    []Info `json:"cas"`
}

// NeedsRenewal reports whether this node's certificate is due, or is not valid yet because the
// signer's clock was far ahead. If the CA is not valid yet either, the local clock is wrong.
func (t Trusted) NeedsRenewal(now time.Time) bool {
	if now.Before(t.Own.NotBefore) {
		return len(t.CAs) > 0 && now.After(t.CAs[0].NotBefore)
	}
	return now.After(t.Own.RenewsAt())
}

// Info describes this node's certificate and the CAs.
func (d Dir) Info() (t Trusted, err error) {
	cas, err := d.cas()
	if err != nil {
		return t, err
	}
	text, err := d.Cert()
	if err != nil {
		return t, err
	}
	own, err := parseCert(text)
	if err != nil {
		return t, fmt.Errorf("certificate %w", d.corruptError(d.CertFile(), err))
	}
	t.Own = infoOf(own)
	if ca := signerOf(own, cas); ca != nil {
		t.Signer = hexSum(ca.Raw)
	}
	for _, ca := range cas {
		t.CAs = append(t.CAs, infoOf(ca))
	}
	return t, nil
}

func infoOf(c *x509.Certificate) Info {
	return Info{c.Subject.CommonName, c.NotBefore, c.NotAfter, hexSum(c.Raw)}
}

// DamagedFile returns the first of CAFile, CertFile and KeyFile that cannot be loaded, or "".
func (d Dir) DamagedFile() string {
	if _, err := d.cas(); err != nil {
		return d.CAFile()
	}
	text, _ := d.Cert()
	if _, err := parseCert(text); err != nil {
		return d.CertFile()
	}
	if _, err := d.Pair(); err != nil {
		return d.KeyFile()
	}
	return ""
}

// LacksCAKey reports whether CAKeyFile is unusable, or holds the key of no trusted CA. It does not
// blame the key for a damaged CAFile.
func (d Dir) LacksCAKey() bool {
	cas, noCAs := d.cas()
	key, err := d.key(d.CAKeyFile(), false)
	return err != nil || noCAs == nil && caForKey(cas, key) == nil
}
