package certs

import (
	"crypto/x509"
	"fmt"
	"math/big"
	"time"
)

// ExtendExpiredCA replaces an expired CA's certificate with one that lasts another lifetime, and
// reports whether it did. The key and the name stay, so managers that do this independently still
// trust each other.
//
// They also get the same bytes: the result depends on neither the clock nor chance. So clients need
// only one ca.crt.
func (d Dir) ExtendExpiredCA() (bool, error) { return d.extendExpiredCA(time.Now()) }

func (d Dir) extendExpiredCA(now time.Time) (bool, error) {
	expired, key, err := d.authority(time.Time{})
	if err != nil || !now.After(expired.NotAfter) {
		return false, err
	}
	next := *expired
	next.SerialNumber, next.NotAfter = new(big.Int).Add(expired.SerialNumber, big.NewInt(1)), expired.NotAfter.Add(lifeOfCA)
	der, err := x509.CreateCertificate(nil, &next, &next, key.Public(), key) // nil: sign as in RFC 6979
	if err != nil {
		return false, fmt.Errorf("extend CA: %w", err)
	}
	cas, err := d.cas()
	if err != nil {
		return false, err
	}
	var text []byte
	for _, ca := range cas {
		raw := ca.Raw
		if ca.Equal(expired) {
			raw = der
		}
		text = append(text, encodePEM(blockCert, raw)...)
	}
	return true, d.write(d.CAFile(), text, public)
}
