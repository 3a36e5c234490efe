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

// A manager without ca.key cannot renew, so its certificate comes close to its end. The alarm must
// be sent again then, and must still name the cause.
func TestExpiryDoesNotHideItsCause(t *testing.T) {
	s := healthy()
	v := &s.Nodes[1].Report.Vitals
	v.NoCAKey = true
	before := Alarms(s)[0]
	v.CertExpires = now.Add(20 * day)
	after := Alarms(s)[0]
	if !strings.Contains(after.Text, "expires on") || !strings.Contains(after.Text, "ca.key") {
		t.Errorf("the alarm lacks one of its causes: %s", after.Text)
	}
	if !after.IsWorseThan(before) {
		t.Errorf("the expiry is not sent: the causes were %v, and are %v", before.Causes, after.Causes)
	}
}
