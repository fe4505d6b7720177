package link

import (
	"runtime"
	"slices"
)

// The ALPN protocols that say what a stream carries. The destination does no protocol detection.
const (
	TCP = "mesh-tcp"
	// TCPReceipt is TCP whose data from the destination starts with a receipt.
	TCPReceipt = "mesh-tcp-receipt"
	HTTP1      = "http/1.1"
	HTTP2      = "h2"
	UDP        = "mesh-udp"
)

// Reservation stands for a session with a meshlink.Open.Ticket, where a protocol is expected. It is never negotiated.
const Reservation = "reservation"

// These ALPN protocols add the frames of package meshlink. Callers offer them first, and Envoy ignores them.
const (
	// Kept carries one TCP session after another.
	Kept = "mesh-link-tcp/2"
	// Multiplexed carries the channels of package multiplex.
	Multiplexed = "mesh-link-mux"
	framedHTTP1 = "mesh-link-http/1.1"
	framedHTTP2 = "mesh-link-h2"
	framedUDP   = "mesh-link-udp"
	// reserving is Multiplexed for reservations, which have links of their own.
	reserving = "mesh-link-mux-reserve"
)

// canMultiplex is set on the platforms that report packet loss and acknowledgments.
const canMultiplex = runtime.GOOS == "linux"

// Multiplexing says what may use multiplexed links.
type Multiplexing struct {
	Requests, Sessions bool
}

// Accepted returns a destination's ALPN protocols in order of preference. A caller offers a multiplexed link along with the dedicated
// one that it would need instead, so this order decides which it gets.
func (m Multiplexing) Accepted() []string {
	first, last := []string{framedHTTP2, framedUDP}, []string{HTTP2, HTTP1, TCPReceipt, TCP, UDP}

	switch {
	case !canMultiplex || !m.Requests:
		return slices.Concat(first, []string{framedHTTP1, Kept}, last)
	case m.Sessions:
		return slices.Concat(first, []string{reserving, Multiplexed, framedHTTP1, Kept}, last)
	default:
		return slices.Concat(first, []string{reserving, Kept, Multiplexed, framedHTTP1}, last)
	}
}

// IsSession reports whether a stream with this protocol is a TCP session.
func IsSession(alpn string) bool { return alpn == TCP || alpn == TCPReceipt }

// multiplexedProtocol returns what a caller offers in order to get alpn as a channel.
func multiplexedProtocol(alpn string) string {
	if alpn == Reservation {
		return reserving
	}

	return Multiplexed
}

// ingressSelector returns what an ingress gateway offers first in order to get alpn. It is never negotiated. Envoy reads no frames, and
// chooses its filter chain by the first offer that it knows, so this is how it recognizes a gateway.
func ingressSelector(alpn string) string {
	if IsSession(alpn) {
		alpn = TCP
	}

	return "mesh-ingress/" + alpn
}

// offeredProtocols returns what a caller offers in order to get alpn on a dedicated link, in order of preference.
func offeredProtocols(alpn string) []string {
	switch alpn {
	case HTTP1:
		return []string{framedHTTP1, alpn}
	case HTTP2:
		return []string{framedHTTP2, alpn}
	case UDP:
		return []string{framedUDP, alpn}
	case TCPReceipt:
		return []string{Kept, alpn, TCP} // Envoy sends no receipt
	default: // a reservation; Envoy then sees an unused connection, and not a failed handshake
		return []string{Kept, HTTP2, HTTP1}
	}
}

// Carried returns the protocol of the data on a dedicated link. It differs from the negotiated one if the link has frames.
func Carried(negotiated string) string {
	switch negotiated {
	case Kept:
		return TCP
	case framedHTTP1:
		return HTTP1
	case framedHTTP2:
		return HTTP2
	case framedUDP:
		return UDP
	default:
		return negotiated
	}
}
