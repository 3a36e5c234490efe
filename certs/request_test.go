package certs

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"testing"
)

// Anybody can send a request to /join, and a huge RSA key takes long to verify.
func TestRequestWithAnotherKeyType(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, err)
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	must(t, err)
	_, err = RequestKey(encodePEM(blockCSR, der))
	wantErr(t, err, ErrBadRequest)
}
