package link

import (
	"runtime"
	"slices"

	"github.com/meshd/meshd/proxy/internal/resume"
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

// These ALPN protocols add the frames of package meshlink. Callers offer them first, and older proxies and Envoy ignore them.
const (
	// Kept carries one TCP session after another.
	Kept = "mesh-link-tcp"
	// keptWithResets is Kept with reset frames, which proxies up to 0.5.0 lack.
	keptWithResets = "mesh-link-tcp/2"
	// Multiplexed carries the channels of package multiplex.
	Multiplexed = "mesh-link-mux"
	framedHTTP1 = "mesh-link-http/1.1"
	framedHTTP2 = "mesh-link-h2"
	framedUDP   = "mesh-link-udp"
	// reserving is Multiplexed at a destination that serves reservations as channels. Proxies up to 0.5.0 would ignore
	// the ticket, and could send a receipt without connecting to the application.
	reserving = "mesh-link-mux-reserve"
)

// Only proxies up to 0.4.0 open links with these ALPN protocols.
const (
	// shared is Multiplexed with fixed windows for requests.
	shared = "mesh-link-shared-http/1.1"
	// Subflow asks for an additional connection for a multiplexed link. Closing it declines, without the alarm of a failed handshake.
	Subflow = resume.Subflow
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
	first, last := []string{shared, Subflow, framedHTTP2, framedUDP}, []string{HTTP2, HTTP1, TCPReceipt, TCP, UDP}

	switch {
	case !canMultiplex || !m.Requests:
		return slices.Concat(first, []string{framedHTTP1, keptWithResets, Kept}, last)
	case m.Sessions:
		return slices.Concat(first, []string{reserving, Multiplexed, framedHTTP1, keptWithResets, Kept}, last)
	default:
		return slices.Concat(first, []string{reserving, keptWithResets, Kept, Multiplexed, framedHTTP1}, last)
	}
}

// BaseProtocol returns Kept for any version of it, and other protocols unchanged.
func BaseProtocol(negotiated string) string {
	if negotiated == keptWithResets {
		return Kept
	}

	return negotiated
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
		return []string{keptWithResets, Kept, alpn, TCP} // the oldest proxies and Envoy send no receipt
	case Reservation:
		return []string{keptWithResets, Kept, HTTP2, HTTP1} // so that Envoy sees an unused connection, and not a failed handshake
	default:
		return []string{keptWithResets, Kept, alpn}
	}
}

// Carried returns the protocol of the data on a dedicated link. It differs from the negotiated one if the link has frames.
func Carried(negotiated string) string {
	switch negotiated {
	case Kept, keptWithResets:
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
