package catalog

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// A Delivery configures how the proxy forwards inbound traffic to one application port. These settings are
// local to the host and invisible to callers. The zero value uses the defaults.
type Delivery struct {
	// AcceptUpgrades lists the protocols that requests to a ProtocolHTTP port can upgrade to; see CheckUpgrade.
	// UpgradeWebSocket is always accepted.
	AcceptUpgrades []string `json:"accept_upgrades,omitempty"`
	// Forwarded selects the headers that contain the caller's address.
	Forwarded Forwarded `json:"forwarded,omitempty" keyword:"lower"`
	// ProxyProtocol starts each connection to a ProtocolTCP port with a PROXY protocol version 2 header that
	// contains the caller's address.
	ProxyProtocol bool `json:"proxy_protocol,omitzero"`
	// ProxyProtocolSource adds the calling service to that header. It is a separate option because some servers
	// reject headers that contain more than addresses.
	ProxyProtocolSource bool `json:"proxy_protocol_source,omitzero"`
	// PreserveCallerAddress makes connections to a ProtocolTCP port come from the address of the calling host, as observed by
	// the proxy. It requires traffic capture and an application that listens on a loopback address.
	PreserveCallerAddress bool `json:"preserve_caller_address,omitzero"`
	// IngressFromLocalhost makes the calls of an ingress gateway's clients come from localhost, like calls from services. By default,
	// they come from an address that isn't loopback, because many applications trust localhost.
	IngressFromLocalhost bool `json:"ingress_from_localhost,omitzero"`
}

// Forwarded selects the HTTP headers that pass the calling host's address to the application. The zero value
// means ForwardedFor, or ForwardedOff for a destination outside the mesh.
type Forwarded string

// Values of Forwarded.
const (
	ForwardedFor      Forwarded = "x-forwarded-for"
	ForwardedStandard Forwarded = "forwarded" // RFC 7239
	ForwardedBoth     Forwarded = "both"
	ForwardedOff      Forwarded = "off"
)

func (d Delivery) isZero() bool {
	return len(d.AcceptUpgrades) == 0 && d.Forwarded == "" && !d.ProxyProtocol && !d.ProxyProtocolSource && !d.PreserveCallerAddress &&
		!d.IngressFromLocalhost
}

// PreservesCallerAddress reports whether any of the definition's ports has Delivery.PreserveCallerAddress.
func (d Definition) PreservesCallerAddress() bool {
	return d.PreserveCallerAddress || slices.ContainsFunc(d.Ports, func(p DefinitionPort) bool { return p.PreserveCallerAddress })
}

// validateCallerAddress checks that the application is where PreserveCallerAddress can reach it.
func (d Definition) validateCallerAddress(p *Problems) {
	if !d.PreservesCallerAddress() {
		return
	}
	if d.External != "" {
		p.Add("external", "cannot be combined with preserve_caller_address, which applies only to applications on this host: use proxy_protocol if the destination supports it")
	} else if a, err := netip.ParseAddr(d.Address); err == nil && !a.IsLoopback() {
		p.Add("address", "%q is not a loopback address, which preserve_caller_address requires: remove address, and have the application listen on %s too", d.Address, DefaultAddress)
	}
}

// maxUpgrades bounds Delivery.AcceptUpgrades.
const maxUpgrades = 16

// delivery validates a port's Delivery, whose fields are under path.
func (p *Problems) delivery(path string, d Delivery, of Protocol) {
	of = of.OrAuto()
	at := path + "accept_upgrades"
	if len(d.AcceptUpgrades) > 0 && of != ProtocolHTTP {
		p.Add(at, "applies only to http ports, but this port's protocol is %s: remove the field, or set protocol = \"http\"", of)
	}
	p.atMost(maxUpgrades, at, len(d.AcceptUpgrades), "protocols")
	for i, name := range d.AcceptUpgrades {
		if err := CheckUpgrade(name); err != nil {
			p.Add(fmt.Sprintf("%s[%d]", at, i), "%v", err)
		}
	}
	if all := []string{string(ForwardedFor), string(ForwardedStandard), string(ForwardedBoth), string(ForwardedOff)}; d.Forwarded != "" {
		switch {
		case !slices.Contains(all, string(d.Forwarded)):
			p.Add(path+"forwarded", "unknown value %q%s: must be one of %s", d.Forwarded, didYouMean(string(d.Forwarded), all), strings.Join(all, ", "))
		case of == ProtocolUDP:
			p.Add(path+"forwarded", "applies only to HTTP traffic, but this port's protocol is udp: remove the field")
		case of == ProtocolTCP:
			p.Add(path+"forwarded", "applies only to HTTP traffic, but this port's protocol is tcp: use proxy_protocol or preserve_caller_address")
		}
	}
	if d.ProxyProtocolSource && !d.ProxyProtocol {
		p.Add(path+"proxy_protocol_source", "has no effect without proxy_protocol: enable proxy_protocol, or read the caller from the mesh-source header on HTTP ports")
	}
	if d.PreserveCallerAddress && of != ProtocolTCP {
		p.Add(path+"preserve_caller_address", "applies only to tcp ports, but this port's protocol is %s: remove the field, or set protocol = \"tcp\"", of)
	}
	if d.PreserveCallerAddress && d.ProxyProtocol {
		p.Add(path+"preserve_caller_address", "cannot be combined with proxy_protocol, which also passes the caller's address: remove one of them")
	}
	if d.IngressFromLocalhost && d.PreserveCallerAddress {
		p.Add(path+"ingress_from_localhost", "cannot be combined with preserve_caller_address, which never connects from localhost: remove one of them")
	}
	if d.IngressFromLocalhost && of == ProtocolUDP {
		p.Add(path+"ingress_from_localhost", "does not apply to udp ports, which ingress gateways cannot call: remove the field")
	}
	if d.ProxyProtocol && of != ProtocolTCP {
		p.Add(path+"proxy_protocol", "applies only to tcp ports, but this port's protocol is %s: HTTP applications get the caller's address in X-Forwarded-For", of)
	}
}
