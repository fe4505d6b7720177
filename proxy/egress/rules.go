package egress

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Rule is a catalog.Egress with its defaults applied.
type Rule struct {
	catalog.Egress
	Destination catalog.Name
	// Direct is set if calls leave from the caller's host rather than through an egress gateway.
	Direct bool
	// Parent is nil unless calls go through a parent proxy.
	Parent *Parent
	listed []netip.Prefix
}

// Rules indexes egress rules by name.
type Rules map[string]*Rule

// Compile indexes rules that have already been validated.
func Compile(specs []catalog.Egress) Rules {
	rules, gateways := Rules{}, catalog.EgressGateways(specs)
	for _, e := range specs {
		r := &Rule{Egress: e.WithDefaults(), Destination: e.Ref(), Direct: len(gateways[e.Ref()]) == 0, listed: e.Ranges()}
		if a, err := netip.ParseAddr(e.Name); err == nil {
			r.listed = append(r.listed, netip.PrefixFrom(a, a.BitLen()))
		}
		if host, port := e.ProxyAddress(); port != 0 {
			r.Parent = &Parent{Target: Target{host, port}, file: e.ProxyCredentialsFile}
		}
		rules[e.Name] = r
	}
	return rules
}

// Covering returns the most specific rule for a lowercase hostname, whatever its ports, or nil.
func (rules Rules) Covering(host string) *Rule {
	r := rules[host]
	for domain := host; r == nil && domain != ""; {
		_, domain, _ = strings.Cut(domain, ".")
		r = rules[strings.TrimSuffix("*."+domain, ".")]
	}
	return r
}

// Find returns the most specific rule for the host. If that rule lacks the port, Find doesn't fall
// back to a broader one, which must not allow what the narrower one blocks. Errors can be shown to the caller.
func (rules Rules) Find(t Target) (*Rule, error) {
	if rules[t.Host] == nil && t.Addr().IsValid() {
		return nil, fmt.Errorf("no egress rule lists the address %s; connect by hostname instead (with SOCKS5, use socks5h://)", t.Host)
	}
	r := rules.Covering(t.Host)
	switch _, inside := t.Service(); {
	case r == nil || inside:
		return nil, fmt.Errorf("no egress rule covers %s", t.Host)
	case !slices.Contains(r.Ports, t.Port):
		return nil, fmt.Errorf("egress rule %q does not allow port %d", r.Name, t.Port)
	default:
		return r, nil
	}
}

// NamedTCP returns the TCP rules for a port that name a single host, sorted by name. others reports whether the port also has rules
// that match only if the client sends a hostname.
func (rules Rules) NamedTCP(port uint16) (named []*Rule, others bool) {
	for _, r := range rules {
		switch {
		case !slices.Contains(r.Ports, port):
		case r.Protocol != catalog.ProtocolTCP || strings.HasPrefix(r.Name, "*"):
			others = true
		case catalog.IsHostName(r.Name):
			named = append(named, r)
		}
	}
	slices.SortFunc(named, func(a, b *Rule) int { return strings.Compare(a.Name, b.Name) })
	return named, others
}

// QueryName returns the name to resolve for a host that the rule covers.
func (r *Rule) QueryName(host string) string {
	if strings.Contains(host, ".") || host != r.Name {
		return host + "." // a search domain would make it a name of another rule
	}
	return host
}

// CheckServerName returns an error unless the TLS server name matches the target's host. A
// CDN address would otherwise serve any name that the client requests.
func (t Target) CheckServerName(name string) error {
	if named, _ := NewTarget(name, t.Port); named != t && !t.Addr().IsValid() {
		return fmt.Errorf("the TLS server name %.64q does not match the tunnel's destination, %s", name, t.Host)
	}
	return nil
}
