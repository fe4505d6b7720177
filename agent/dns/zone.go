package dns

import (
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

const (
	apex = "mesh."
	// forms is the hint returned for a malformed name.
	forms = "expected SERVICE[.NAMESPACE].virtual.mesh or SERVICE[.NAMESPACE].service.mesh"
	// noNames explains a failed lookup on a host without the directory.
	noNames = "no service names received from the servers yet"
)

// TTLs, in seconds.
const (
	stableTTL = 60
	// healthTTL applies to records that depend on health or intentions. With a TTL of 0, some resolvers query twice.
	healthTTL = 1
	// absentTTL is the negative caching TTL: how long a client that queried too early may miss a new service.
	absentTTL = 5
)

// question is a DNS question and everything that its answer depends on.
type question struct {
	wire.Question
	view *view.Snapshot
	// callers are the services in the client's network.
	callers []catalog.Name
	// uncaptured is Place.Uncaptured.
	uncaptured func(netip.Addr) string
}

func (s *Server) resolve(q question) answer {
	labels := wire.SplitDomainName(strings.ToLower(q.Name))
	if address, ok := reversed(labels); ok {
		return q.pointer(address)
	}
	if domain := s.consulDomain(q.Name); domain != "" {
		return s.resolveConsul(q, domain)
	}
	n := len(labels)
	switch {
	case n == 0 || labels[n-1]+"." != apex:
		return outside()
	case n == 1 && q.Qtype == wire.TypeSOA:
		return answer{records: soa(q.Name, absentTTL)}
	case n == 1:
		return empty(absentTTL)
	}
	kind, labels := labels[n-2], labels[:n-2]
	switch {
	case kind != "service" && kind != "virtual" && kind != "addr":
		return q.inPeer(kind, labels)
	case len(labels) == 0:
		return empty(absentTTL)
	case kind == "addr":
		return q.literal(labels, forms)
	case kind == "service" && isTarget(labels):
		return q.literal(labels[:1], forms)
	default:
		return s.named(q, kind == "virtual", labels)
	}
}

// named answers for [SELECTORS.]SERVICE[.NAMESPACE] below service.mesh or virtual.mesh.
func (s *Server) named(q question, virtual bool, labels []string) answer {
	if _, known := q.view.Directory().Ranges(); !known {
		return unknown(noNames)
	}
	sel, ok := parseSelector(labels)
	if !ok || virtual && sel != (selector{service: sel.service, group: sel.group}) {
		return absent(forms)
	}
	_, _, ok = q.view.Directory().Addresses(sel.service)
	switch {
	case !ok && len(labels) == 1 && q.view.Directory().HasNamespace(labels[0]):
		return empty(absentTTL) // NXDOMAIN would also deny the names below it (RFC 8020)
	case !ok:
		return absent("service " + sel.service.String() + " does not exist or has no ports")
	case !virtual:
		return s.instances(q, sel)
	}
	v4, v6, ok := q.view.Directory().SelectedAddresses(sel.service, sel.group)
	if !ok {
		return absent("service " + sel.service.String() + " has no subset, role or instance with this name; instances have names only if the service policy declares a role")
	}
	a, usable := q.virtual(v4, v6)
	if usable && len(q.callers) == 1 {
		_ = s.host.Use(q.callers[0], sel.service) // only a prefetch: the connection subscribes again
	}
	return a
}

// virtual answers with the virtual address of the requested family, and reports whether the client can connect to it.
func (q question) virtual(v4, v6 netip.Addr) (a answer, usable bool) {
	address := v4
	if q.Qtype == wire.TypeAAAA {
		address = v6
	}
	if why := q.uncaptured(address); why != "" {
		return empty(healthTTL).because(wire.ExtendedErrorCodeNotSupported, why), false
	}
	return q.addresses(stableTTL, address), true
}

// literal answers for the target of an SRV record, whose name encodes its address. hint explains a malformed name.
func (q question) literal(labels []string, hint string) answer {
	raw, err := hex.DecodeString(labels[0])
	address, ok := netip.AddrFromSlice(raw)
	if err != nil || !ok || len(labels) > 1 {
		return absent(hint)
	}
	return q.addresses(stableTTL, address.Unmap())
}

func literalName(a netip.Addr, domain string) string {
	return hex.EncodeToString(a.AsSlice()) + "." + domain
}

// addresses answers with the addresses of the requested family.
func (q question) addresses(ttl uint32, all ...netip.Addr) (a answer) {
	for i, address := range all {
		if (q.Qtype == wire.TypeA && address.Is4() || q.Qtype == wire.TypeAAAA && address.Is6()) && !slices.Contains(all[:i], address) {
			a.records = append(a.records, addressRecord(q.Name, ttl, address))
		}
	}
	if len(a.records) == 0 {
		return empty(ttl)
	}
	return a
}

// pointer answers for the reverse name of an address.
func (q question) pointer(address netip.Addr) answer {
	if ranges, known := q.view.Directory().Ranges(); !ranges.Contains(address) {
		a := outside()
		a.foreign = known || !ranges.WithDefaults("").IPv4.Contains(address) // it is probably a virtual address
		return a
	}
	_, zone, _ := strings.Cut(q.Name, ".")
	switch owner, ok := q.view.Directory().Owner(address); {
	case !ok:
		return answer{code: wire.RcodeNameError, authority: soa(zone, absentTTL)}
	case q.Qtype != wire.TypePTR:
		return answer{authority: soa(zone, absentTTL)}
	default:
		labels := []string{owner.Selector, owner.Service.Name, owner.Service.Namespace, kindVirtual, owner.Peer, apex}
		target := strings.Join(slices.DeleteFunc(labels, func(label string) bool { return label == "" }), ".")
		return answer{records: []wire.RR{&wire.PTR{Hdr: header(q.Name, wire.TypePTR, stableTTL), Ptr: target}}}
	}
}

// reversed returns the address that a name below in-addr.arpa or ip6.arpa stands for.
func reversed(labels []string) (netip.Addr, bool) {
	n := len(labels)
	if n < 2 || labels[n-1] != "arpa" {
		return netip.Addr{}, false
	}
	parts := slices.Clone(labels[:n-2])
	slices.Reverse(parts)
	if labels[n-2] == "in-addr" {
		address, _ := netip.ParseAddr(strings.Join(parts, "."))
		return address, address.Is4()
	}
	raw, err := hex.DecodeString(strings.Join(parts, ""))
	address, ok := netip.AddrFromSlice(raw)
	return address, ok && err == nil && labels[n-2] == "ip6" && len(parts) == 32
}

func header(name string, kind uint16, ttl uint32) wire.RR_Header {
	return wire.RR_Header{Name: name, Rrtype: kind, Class: wire.ClassINET, Ttl: ttl}
}

func addressRecord(name string, ttl uint32, a netip.Addr) wire.RR {
	if a.Is4() {
		return &wire.A{Hdr: header(name, wire.TypeA, ttl), A: a.AsSlice()}
	}
	return &wire.AAAA{Hdr: header(name, wire.TypeAAAA, ttl), AAAA: a.AsSlice()}
}

// soa returns the record that tells resolvers how long to cache a negative answer (RFC 2308). The zone
// is never transferred, so the other timers are unused.
func soa(zone string, ttl uint32) []wire.RR {
	return []wire.RR{&wire.SOA{
		Hdr: header(zone, wire.TypeSOA, ttl), Ns: "localhost.", Mbox: "nobody.invalid.", Serial: 1, Refresh: 3600, Retry: 600, Expire: 86400, Minttl: ttl,
	}}
}

// empty returns a NODATA answer: the name exists, but has no records of the requested type.
func empty(ttl uint32) answer { return answer{authority: soa(apex, ttl)} }

func absent(why string) answer {
	return answer{code: wire.RcodeNameError, authority: soa(apex, absentTTL)}.because(wire.ExtendedErrorCodeOther, why)
}

// outside returns the answer for a name that isn't served here, unless it is forwarded.
func outside() answer {
	a := refused(wire.ExtendedErrorCodeNotAuthoritative, "only names in the mesh domain are served to this client: see dns.forward and dns.consul in agent.hcl")
	a.foreign = true
	return a
}

func refused(code uint16, why string) answer {
	return answer{code: wire.RcodeRefused}.because(code, why)
}

func failed(code uint16, why string) answer {
	return answer{code: wire.RcodeServerFailure}.because(code, why)
}

// unknown returns SERVFAIL rather than NXDOMAIN, which would make clients drop the addresses they have.
func unknown(why string) answer {
	return answer{code: wire.RcodeServerFailure, pending: true}.because(wire.ExtendedErrorCodeNotReady, why)
}
