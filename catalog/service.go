package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// A Protocol is the protocol that a service uses on a port.
type Protocol string

// The protocols. The zero value means ProtocolAuto.
const (
	ProtocolAuto  Protocol = "auto"
	ProtocolHTTP  Protocol = "http"
	ProtocolHTTP2 Protocol = "http2"
	ProtocolGRPC  Protocol = "grpc"
	ProtocolTCP   Protocol = "tcp"
	ProtocolUDP   Protocol = "udp"
)

// Protocols returns all protocols, in the order of the documentation.
func Protocols() []Protocol {
	return []Protocol{ProtocolAuto, ProtocolHTTP, ProtocolHTTP2, ProtocolGRPC, ProtocolTCP, ProtocolUDP}
}

// HTTP reports whether the protocol is declared to be HTTP of some version.
func (p Protocol) HTTP() bool { return p == ProtocolHTTP || p == ProtocolHTTP2 || p == ProtocolGRPC }

// Opaque reports whether the protocol is declared to have no requests: TCP or UDP.
func (p Protocol) Opaque() bool { return p == ProtocolTCP || p == ProtocolUDP }

// SameTransport reports whether both protocols are UDP, or neither is.
func (p Protocol) SameTransport(o Protocol) bool { return (p == ProtocolUDP) == (o == ProtocolUDP) }

// Corrects reports whether instances that still declare the old port can serve callers that use p's protocol. Hosts can handle
// requests on a port declared for connections, but not the reverse, unless the change undoes an earlier correction.
func (p ServicePort) Corrects(old ServicePort) bool {
	was := old.Protocol.OrAuto()
	switch {
	case p.Was != was, !was.SameTransport(p.Protocol):
		return false
	case p.Protocol.OrAuto() == old.Was:
		return true
	case was == ProtocolHTTP:
		return p.Protocol.HTTP()
	case was.HTTP():
		return p.Protocol == ProtocolHTTP2 || p.Protocol == ProtocolGRPC
	default:
		return true
	}
}

// OrAuto returns p, or ProtocolAuto for the zero value.
func (p Protocol) OrAuto() Protocol { return cmp.Or(p, ProtocolAuto) }

// protocol validates the optional protocol v at path.
func (p *Problems) protocol(path string, v Protocol) {
	all := Protocols()
	if v == "" || slices.Contains(all, v) {
		return
	}
	names := make([]string, len(all))
	for i, one := range all {
		names[i] = string(one)
	}
	p.Add(path, "unknown protocol %q%s: must be one of %s", v, didYouMean(string(v), names), strings.Join(names, ", "))
}

// upgrade validates the upgrade setting at path.
func (p *Problems) upgrade(path string, upgrade bool, of Protocol) {
	if upgrade && of != ProtocolHTTP {
		p.Add(path, "applies only to http ports, but this port's protocol is %s: remove the field, or set protocol = \"http\"", of.OrAuto())
	}
}

// DefaultPort is the name of a service's port when its definition gives only a
// number.
const DefaultPort = "default"

// A Service is the mesh-wide spec of a service. The definitions of its instances can differ from it, so that
// it can change while it runs.
type Service struct {
	// Namespace is DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	Name      string `json:"name"`
	// Ports are the ports that callers can expect. A service without ports is only a client: it has an identity
	// and upstreams, but receives no traffic.
	Ports []ServicePort `json:"ports,omitempty"`
	// Owner is the team or person to contact. It is only displayed.
	Owner string `json:"owner,omitempty"`
}

// A ServicePort is a named port of a service. Each instance chooses its own port number.
type ServicePort struct {
	Name     string   `json:"name"`
	Protocol Protocol `json:"protocol,omitempty" keyword:"lower"`
	// Default marks the port that is used when a caller does not specify one.
	Default bool `json:"default,omitzero"`
	// Was is the port's protocol before it was corrected. Instances that still declare it are treated as if
	// they declared Protocol.
	Was Protocol `json:"was,omitempty" keyword:"lower"`
	// Upgrade makes the proxies use HTTP/2 between each other for a ProtocolHTTP port. The applications still
	// see HTTP/1.
	Upgrade bool `json:"upgrade,omitzero"`
}

// ErrMismatch is wrapped by the error of Service.Agrees.
var ErrMismatch = errors.New("definition differs from the service")

// Ref returns the service's name with its namespace resolved.
func (s Service) Ref() Name {
	return Name{Namespace: cmp.Or(s.Namespace, DefaultNamespace), Name: s.Name}
}

// WithDefaults returns a copy with all defaults filled in: the namespace, the protocols, and Default on a single port. It
// shares no mutable data with s.
func (s Service) WithDefaults() Service {
	s.Namespace = cmp.Or(s.Namespace, DefaultNamespace)
	s.Ports = slices.Clone(s.Ports)
	for i := range s.Ports {
		s.Ports[i].Protocol = s.Ports[i].Protocol.OrAuto()
	}
	if len(s.Ports) == 1 {
		s.Ports[0].Default = true
	}
	return s
}

// Port returns the named port with defaults filled in, and whether it exists. An empty name means the default port.
func (s Service) Port(name string) (ServicePort, bool) {
	for _, p := range s.WithDefaults().Ports {
		if p.Name == name || name == "" && p.Default {
			return p, true
		}
	}
	return ServicePort{}, false
}

// Agrees compares the mesh-wide spec s with other, the spec implied by an agent's definition. It returns an error for the first
// field that differs, which wraps ErrMismatch and includes both values. Defaults are filled in and port order is ignored. A
// port's protocol from before a correction also matches. Owner is ignored because definitions don't have one, and so is an
// Upgrade that only s has, because a definition may omit it.
func (s Service) Agrees(other Service) error {
	a, b := s.WithDefaults(), other.WithDefaults()
	if a.Ref() != b.Ref() {
		return mismatch("name", a.Ref().String(), b.Ref().String())
	}
	if an, bn := portNames(a), portNames(b); !slices.Equal(an, bn) {
		return mismatch("ports", list(an), list(bn))
	}
	for _, ap := range a.Ports {
		bp, _ := b.Port(ap.Name)
		field := "ports[" + ap.Name + "]"
		switch {
		case ap.Protocol != bp.Protocol && (ap.Was == "" || ap.Was != bp.Protocol):
			return mismatch(field+".protocol", string(ap.Protocol), string(bp.Protocol))
		case ap.Default != bp.Default:
			return mismatch(field+".default", fmt.Sprint(ap.Default), fmt.Sprint(bp.Default))
		case bp.Upgrade && !ap.Upgrade:
			return mismatch(field+".upgrade", "false", "true")
		}
	}
	return nil
}

func mismatch(field, central, local string) error {
	return fmt.Errorf("%w: %s is %s in the service but %s in the definition", ErrMismatch, field, central, local)
}

func portNames(s Service) []string {
	names := make([]string, len(s.Ports))
	for i, p := range s.Ports {
		names[i] = p.Name
	}
	slices.Sort(names)
	return names
}

func list(names []string) string {
	if len(names) == 0 {
		return "none"
	}
	return strings.Join(names, ",")
}

// maxPorts bounds the ports of one service: each costs a TLS server name and an
// endpoint in every caller's plan.
const maxPorts = 64

// Validate reports every problem with the spec; see FieldErrors.
func (s Service) Validate() error {
	var p Problems
	p.namespace(s.Namespace)
	p.serviceName("name", s.Name)
	p.ports("ports", s.Ports)
	if len(s.Owner) > maxMetaValue || !printable(s.Owner) {
		p.Add("owner", "must be at most %d printable characters", maxMetaValue)
	}
	return p.Err()
}

// ports validates a service's ports at path.
func (p *Problems) ports(path string, ports []ServicePort) {
	p.atMost(maxPorts, path, len(ports), "ports")
	defaults := 0
	for i, port := range ports {
		at := fmt.Sprintf("%s[%d]", path, i)
		p.label(at+".name", port.Name)
		if first := slices.IndexFunc(ports[:i], func(o ServicePort) bool { return o.Name == port.Name }); first >= 0 {
			p.Add(at+".name", "%q is already used by %s[%d]: each port needs a unique name", port.Name, path, first)
		}
		p.protocol(at+".protocol", port.Protocol)
		p.protocol(at+".was", port.Was)
		p.upgrade(at+".upgrade", port.Upgrade, port.Protocol)
		if !port.Default {
			continue
		}
		if defaults++; defaults == 2 {
			p.Add(at+".default", "only one port can be the default: keep default = true on a single port")
		}
	}
	if len(ports) > 1 && defaults == 0 {
		p.Add(path, "no default port: set default = true on the port to use when callers do not specify one")
	}
}

// CheckMeta validates instance metadata; see FieldErrors.
func CheckMeta(meta map[string]string) error {
	var p Problems
	p.meta("", meta)
	for _, f := range FieldErrors(p.Err()) {
		f.Field = strings.TrimPrefix(f.Field, ".")
	}
	return p.Err()
}
