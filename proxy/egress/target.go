// Package egress supports connections in which the client specifies the destination. It implements the CONNECT and SOCKS5 handshakes,
// finds the egress rule for a hostname, and blocks addresses that must never be dialed. It does not open connections itself.
package egress

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// The usual ports.
const (
	PortHTTP  = 80
	PortHTTPS = 443
)

// Target is the host and port that a caller requested. Host is in canonical form: a lowercase name without a trailing dot, or an IP
// address as formatted by netip.
type Target struct {
	Host string
	Port uint16
}

// ParseTarget parses host:port. The port may be omitted if the default port, usual, is not 0.
func ParseTarget(authority string, usual uint16) (Target, error) {
	host, port, err := net.SplitHostPort(authority)
	if err != nil {
		host, port, err = net.SplitHostPort(authority + ":")
	}
	number := uint64(usual)
	if port != "" {
		number, err = strconv.ParseUint(port, 10, 16)
	}
	if err != nil {
		return Target{}, fmt.Errorf("invalid address %.64q: expected host:port", authority)
	}
	return NewTarget(host, uint16(number))
}

// NewTarget checks a host and a port.
func NewTarget(host string, port uint16) (Target, error) {
	if port == 0 {
		return Target{}, fmt.Errorf("%.64q has no port", host)
	}
	if a, err := netip.ParseAddr(host); err == nil && a.Zone() == "" {
		return Target{a.Unmap().String(), port}, nil
	}
	if host = strings.TrimSuffix(host, "."); !catalog.IsHostName(host) {
		return Target{}, fmt.Errorf("%.64q is not a valid host", host)
	}
	return Target{strings.ToLower(host), port}, nil
}

func (t Target) String() string { return net.JoinHostPort(t.Host, strconv.Itoa(int(t.Port))) }

// Addr returns Host as an IP address, or the zero Addr if Host is a name.
func (t Target) Addr() netip.Addr {
	a, _ := netip.ParseAddr(t.Host)
	return a
}

// Service reports whether the host is a mesh name, and returns the service that it refers
// to, or the zero Name if it doesn't refer to one.
func (t Target) Service() (service catalog.Name, inside bool) {
	service, _ = t.Selection()
	return service, strings.HasSuffix(t.Host, ".mesh")
}

// Selection returns the service that a mesh name refers to, or the zero Name. For a name such as primary.db.default.virtual.mesh,
// it also returns the first label, which selects a subset or an instance.
func (t Target) Selection() (service catalog.Name, selector string) {
	rest, peer, ok := t.cutZone()
	if !ok {
		return catalog.Name{}, ""
	}
	if peer == "" && strings.Count(rest, ".") == 2 {
		selector, rest, _ = strings.Cut(rest, ".")
	}
	if name, namespace, dotted := strings.Cut(rest, "."); dotted {
		rest = namespace + "/" + name
	}
	service, _ = catalog.ParseName(rest)
	return service, selector
}

// Peer returns the peer mesh in a name such as api.virtual.site-b.mesh, or "".
func (t Target) Peer() string {
	_, peer, _ := t.cutZone()
	return peer
}

// cutZone removes service.mesh, virtual.mesh or virtual.PEER.mesh from the end of the host.
func (t Target) cutZone() (rest, peer string, ok bool) {
	rest, ok = strings.CutSuffix(t.Host, ".mesh")
	dot := strings.LastIndexByte(rest, '.')
	if !ok || dot < 0 {
		return "", "", false
	}
	rest, last := rest[:dot], rest[dot+1:]
	if last == "service" || last == "virtual" {
		return rest, "", true
	}
	if rest, ok = strings.CutSuffix(rest, ".virtual"); !ok || catalog.CheckPeer(last) != nil {
		return "", "", false
	}
	return rest, last, true
}

// Preamble returns the bytes that tell an egress gateway the target of a TCP session, encoded
// as a SOCKS5 address.
func (t Target) Preamble() []byte {
	b := append([]byte{socksName, byte(len(t.Host))}, t.Host...) //nolint:gosec // a host has at most 253 bytes
	return append(b, byte(t.Port>>8), byte(t.Port))              //nolint:gosec // its two bytes
}

// ReadPreamble reads a preamble, without consuming any further bytes.
func ReadPreamble(r io.Reader) (Target, error) { return (&exact{r: r}).address() }
