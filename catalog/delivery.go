package catalog

import (
	"fmt"
	"slices"
	"strings"
)

// A Delivery says how the proxy of a host hands to an application what came for
// one of its ports. It is the host's own affair: no caller needs to know. The zero
// value has the defaults.
type Delivery struct {
	// AcceptUpgrades names the protocols to which requests of a ProtocolHTTP port
	// may switch, see CheckUpgrade. UpgradeWebSocket is always accepted.
	AcceptUpgrades []string `json:"accept_upgrades,omitempty"`
	// Forwarded says how requests tell who called.
	Forwarded Forwarded `json:"forwarded,omitempty"`
	// ProxyProtocol begins each connection to a ProtocolTCP port with a header of
	// PROXY protocol version 2 that has the caller's address.
	ProxyProtocol bool `json:"proxy_protocol,omitzero"`
	// ProxyProtocolSource adds the caller's service to that header. It is a switch of
	// its own, as some receivers refuse a header that has more than addresses.
	ProxyProtocolSource bool `json:"proxy_protocol_source,omitzero"`
}

// Forwarded names the fields in which an HTTP application finds the address of the
// host that called. The zero value means ForwardedFor, and ForwardedOff for a
// destination outside the mesh.
type Forwarded string

// The fields.
const (
	ForwardedFor      Forwarded = "x-forwarded-for"
	ForwardedStandard Forwarded = "forwarded" // RFC 7239
	ForwardedBoth     Forwarded = "both"
	ForwardedOff      Forwarded = "off"
)

func (d Delivery) isZero() bool {
	return len(d.AcceptUpgrades) == 0 && d.Forwarded == "" && !d.ProxyProtocol && !d.ProxyProtocolSource
}

// maxUpgrades bounds Delivery.AcceptUpgrades.
const maxUpgrades = 16

// delivery records the problems of a port's Delivery, whose fields lie under path.
func (p *Problems) delivery(path string, d Delivery, of Protocol) {
	of = of.OrAuto()
	at := path + "accept_upgrades"
	if len(d.AcceptUpgrades) > 0 && of != ProtocolHTTP {
		p.Add(at, "is for ports whose protocol is http, and this one's is %s: remove it, or declare the protocol", of)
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
			p.Add(path+"forwarded", "%q is none%s: write one of %s", d.Forwarded, didYouMean(string(d.Forwarded), all), strings.Join(all, ", "))
		case of == ProtocolUDP:
			p.Add(path+"forwarded", "is for ports with HTTP, and this one's protocol is udp: remove it")
		case of == ProtocolTCP:
			p.Add(path+"forwarded", "is for ports with HTTP, and this one's protocol is tcp: write proxy_protocol if the application takes it")
		}
	}
	if d.ProxyProtocolSource && !d.ProxyProtocol {
		p.Add(path+"proxy_protocol_source", "has no effect without proxy_protocol: add that; HTTP has the caller in mesh-source")
	}
	if d.ProxyProtocol && of != ProtocolTCP {
		p.Add(path+"proxy_protocol", "is for ports whose protocol is tcp, and this one's is %s: HTTP has the address in X-Forwarded-For", of)
	}
}
