package health

import (
	"strings"
	"testing"
)

// A renewal does not help a certificate that ends with its CA.
func TestRemedyForACertificateThatEndsWithItsCA(t *testing.T) {
	s := healthy()
	v := &s.Nodes[1].Report.Vitals
	v.CertExpires, v.CAExpires = now.Add(day), now.Add(day)
	alarms := Alarms(s)
	if len(alarms) != 2 {
		t.Fatalf("the alarms are %v", alarms)
	}
	for _, a := range alarms {
		if !strings.Contains(a.Remedy, "certs rotate --ca") {
			t.Errorf("the remedy of %v does not replace the CA", a)
		}
	}
}
