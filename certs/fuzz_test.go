package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"net"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// A text that is accepted is exactly the token that its parts encode to.
func FuzzToken(f *testing.F) {
	body := append([]byte{tokenVersion}, bytes.Repeat([]byte{0x5a}, tokenLen-5)...)
	withChecksum := func(body []byte) string {
		return tokenText.EncodeToString(binary.BigEndian.AppendUint32(bytes.Clone(body), crc32.ChecksumIEEE(body)))
	}
	f.Add(body)
	f.Add(body[1:])
	f.Add([]byte(" " + strings.ToUpper(withChecksum(body)) + "\n"))
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, text := range []string{string(data), withChecksum(data)} {
			id, secret, pin, err := DecodeToken(text)
			if err != nil {
				continue
			}
			again, err := EncodeToken(id, secret, pin)
			if err != nil || !IsTokenID(id) || again != strings.ToLower(strings.Join(strings.Fields(text), "")) {
				t.Errorf("%q became %q, %v", text, again, err)
			}
		}
	})
}

// Whatever a CSR asks for, a runner gets either nothing or a runner's certificate for its own name,
// address and key. The test signs each CSR, so that mutations get past the signature check.
func FuzzCertificateRequest(f *testing.F) {
	ca := Dir(f.TempDir())
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), bytes.Repeat([]byte{1}, 32))
	if err := errors.Join(err, ca.NewCA("c1")); err != nil {
		f.Fatal(err)
	}
	for _, names := range [][]string{{"r1"}, {"r1", consulServer}, {"n1"}} {
		der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{
			Subject: pkix.Name{CommonName: names[0]}, DNSNames: names, IPAddresses: []net.IP{{10, 0, 0, 4}},
		}, key)
		if err != nil {
			f.Fatal(err)
		}
		csr, _ := x509.ParseCertificateRequest(der)
		f.Add(csr.RawTBSCertificateRequest)
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		text, err := ca.Sign(signedRequest(t, key, content), "r1", "10.0.0.4", cluster.Runner)
		if err != nil {
			wantErr(t, err, ErrBadRequest)
			return
		}
		cert, err := parseCert(text)
		must(t, err)
		got := fmt.Sprint(cert.Subject, cert.DNSNames, cert.IPAddresses, cert.URIs, cert.IsCA, key.PublicKey.Equal(cert.PublicKey))
		if got != "CN=r1,OU=runner [r1 localhost] [10.0.0.4 127.0.0.1] [] false true" {
			t.Errorf("the certificate says %s", got)
		}
	})
}

// signedRequest wraps content as RFC 2986, section 4.2, describes.
func signedRequest(t *testing.T, key *ecdsa.PrivateKey, content []byte) []byte {
	digest := sha256.Sum256(content)
	signature, err := ecdsa.SignASN1(rand.Reader, key, digest[:])
	must(t, err)
	ecdsaWithSHA256 := asn1.ObjectIdentifier{1, 2, 840, 10045, 4, 3, 2}
	der, err := asn1.Marshal(struct {
		Content   asn1.RawValue
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}{
		asn1.RawValue{FullBytes: content},
		pkix.AlgorithmIdentifier{Algorithm: ecdsaWithSHA256},
		asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)},
	})
	must(t, err)
	return encodePEM(blockCSR, der)
}
