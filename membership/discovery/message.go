package discovery

import (
	"crypto/rand"
	"net/netip"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
)

const (
	service = "_understudy._tcp.local."
	ttl     = 120 // seconds
)

func newQuery() ([]byte, error) {
	q := dnsmessage.Question{Name: dnsmessage.MustNewName(service), Type: dnsmessage.TypePTR, Class: dnsmessage.ClassINET}
	return (&dnsmessage.Message{Questions: []dnsmessage.Question{q}}).Pack()
}

// isQuery reports whether a packet asks for managers. It reads only up to the first question, so a
// stranger cannot make it costly.
func isQuery(packet []byte) bool {
	var p dnsmessage.Parser
	if h, err := p.Start(packet); err != nil || h.Response || h.OpCode != 0 {
		return false
	}
	q, err := p.Question()
	return err == nil && q.Type == dnsmessage.TypePTR && q.Name.String() == service
}

// newAnswer describes a manager. Clients of earlier versions need all four records. They keep only
// the first answer of a name, so the name is random: a stranger who knew it could hide the manager.
func newAnswer(api netip.AddrPort) ([]byte, error) {
	name := rand.Text()
	instance, host := dnsmessage.MustNewName(name+"."+service), dnsmessage.MustNewName(name+".local.")
	var address dnsmessage.ResourceBody = &dnsmessage.AAAAResource{AAAA: api.Addr().As16()}
	if api.Addr().Is4() {
		address = &dnsmessage.AResource{A: api.Addr().As4()}
	}
	m := dnsmessage.Message{Header: dnsmessage.Header{Response: true, Authoritative: true}}
	add := func(name dnsmessage.Name, body dnsmessage.ResourceBody) {
		header := dnsmessage.ResourceHeader{Name: name, Class: dnsmessage.ClassINET, TTL: ttl}
		m.Answers = append(m.Answers, dnsmessage.Resource{Header: header, Body: body})
	}
	add(dnsmessage.MustNewName(service), &dnsmessage.PTRResource{PTR: instance})
	add(instance, &dnsmessage.SRVResource{Port: api.Port(), Target: host})
	add(host, address)
	add(instance, &dnsmessage.TXTResource{TXT: []string{"v=1"}})
	return m.Pack()
}

// addressIn returns the IP:port in a manager's answer, or "" for any other packet.
func addressIn(packet []byte) string {
	var p dnsmessage.Parser
	if _, err := p.Start(packet); err != nil || p.SkipAllQuestions() != nil {
		return ""
	}
	var ip netip.Addr
	var port uint16
	for r, err := p.Answer(); err == nil; r, err = p.Answer() {
		switch body := r.Body.(type) {
		case *dnsmessage.SRVResource:
			if strings.HasSuffix(r.Header.Name.String(), "."+service) {
				port = body.Port
			}
		case *dnsmessage.AResource:
			ip = netip.AddrFrom4(body.A)
		case *dnsmessage.AAAAResource:
			ip = netip.AddrFrom16(body.AAAA)
		}
	}
	if !ip.IsValid() || port == 0 {
		return ""
	}
	return netip.AddrPortFrom(ip, port).String()
}
