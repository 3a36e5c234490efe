package config

import (
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
)

// Address is the cluster's address with the length of its network. The zero value means none.
type Address struct{ netip.Prefix }

// UnmarshalText accepts what a host can hold, such as 10.0.0.100/24.
func (a *Address) UnmarshalText(text []byte) error {
	p, err := netip.ParsePrefix(string(text))
	if err != nil || !p.Addr().IsGlobalUnicast() || p.Addr().Is4In6() || p == p.Masked() && !p.IsSingleIP() {
		return fmt.Errorf("address: %q is not a host's IP address with the length of its network, such as 10.0.0.100/24 or fd00::100/64", text)
	}
	a.Prefix = p
	return nil
}

func (c *Config) checkAddress() error {
	own, _ := netip.ParseAddr(c.Node.Address)
	switch {
	case c.Address.IsValid() && c.Address.Addr() == own:
		return errors.New("address: it is also node.address; choose an address that no host has")
	case c.AddressCommand != "" && !c.Address.IsValid():
		return errors.New("address_command: there is no address to move; set address too")
	case c.AddressCommand != "" && !filepath.IsAbs(c.AddressCommand):
		return fmt.Errorf("address_command: %q is not the absolute path of a program", c.AddressCommand)
	}
	return nil
}

// IsZero keeps a missing address out of a written understudy.yaml.
func (a Address) IsZero() bool { return !a.IsValid() }
