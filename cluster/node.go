package cluster

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
)

// Node is a member of the cluster, stored under the key nodes/NAME. It changes only when a node
// joins or an operator updates it.
type Node struct {
	Name        string  `json:"name"`
	Address     string  `json:"address"` // the IP address at which other members reach it
	Kind        Kind    `json:"kind"`
	Ports       Ports   `json:"ports"`
	Key         string  `json:"key"`     // see KeyID; a new certificate keeps the key
	Version     string  `json:"version"` // understudy's, when the node joined
	PostgresVer int     `json:"postgres_major"`
	Options     Options `json:"options,omitempty"` // override the cluster's options
}

// KeyID returns Node.Key for a public key, given as a SubjectPublicKeyInfo in DER.
func KeyID(publicKey []byte) string { return fmt.Sprintf("%x", sha256.Sum256(publicKey)) }

// Ports are the TCP ports of a member on its address.
type Ports struct {
	API      int `json:"api"`      // HTTPS between nodes and for operators
	Status   int `json:"status"`   // plain HTTP /status
	Postgres int `json:"postgres"` // PostgreSQL
	FileSync int `json:"file_sync"`

	Dashboard int `json:"dashboard"`
}

var nodeName = regexp.MustCompile(`^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$`)

// ErrName is the error for an invalid node name.
var ErrName = errors.New("a node name has 1 to 40 lower-case letters, digits and hyphens, begins with a letter and does not end with a hyphen")

// CheckName returns an error that wraps ErrName if name is not a valid node name. The name is used
// as a Consul node name, a DNS label, a certificate's common name and, with underscores for
// hyphens, in the name of a replication slot.
func CheckName(name string) error {
	if !nodeName.MatchString(name) {
		return fmt.Errorf("node name %q: %w", name, ErrName)
	}
	return nil
}

// CheckAddress returns an error unless s is a unicast IP address in canonical form.
func CheckAddress(s string) error {
	a, err := netip.ParseAddr(s)
	if err != nil {
		return fmt.Errorf("%q is not an IP address; a host name is not accepted, because the cluster must not depend on DNS", s)
	}
	if a.IsUnspecified() || a.IsMulticast() {
		return fmt.Errorf("%s cannot be reached by other nodes", s)
	}
	if plain := a.Unmap(); plain.Is6() && plain.IsLinkLocalUnicast() {
		return fmt.Errorf("%s is a link-local address; use a global or a unique local one", s)
	}
	// Addresses are compared as text, so each must have one spelling.
	if plain := a.Unmap().WithZone("").String(); s != plain {
		return fmt.Errorf("write the address %q as %s", s, plain)
	}
	return nil
}
