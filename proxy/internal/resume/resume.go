// Package resume lets links between proxies resume TLS 1.3 sessions. DESIGN.md has the security argument.
//
// A destination's [Issuer] gives out a ticket after a full handshake with the hybrid key exchange. The caller's [Cache] offers it with
// plain P-256 until it expires. A handshake that offers a ticket either resumes or carries no data.
package resume

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"time"
)

// ErrDeclined means that a handshake offered a ticket, but didn't resume. It is not a failure: the caller dials again without one.
var ErrDeclined = errors.New("the session ticket was declined")

// A caller adds these ALPN protocols to its own. No destination selects them.
const (
	// requestProtocol asks for a ticket.
	requestProtocol = "mesh-ticket"
	// resumeProtocol marks a handshake that must fail unless it resumes.
	resumeProtocol = "mesh-resume"
)

// handleSize is the size of a ticket, which is a random handle to state in the destination's memory.
const handleSize = 16

// Binding is what one side's ticket depends on. The ticket is void once any of it changes.
type Binding struct {
	// Own is this side's current certificate, which must be valid.
	Own        *tls.Certificate
	ServerName string
	// TrustEpoch changes whenever the roots or the revoked keys do.
	TrustEpoch uint64
}

func (b Binding) equal(other Binding) bool {
	return b.ServerName == other.ServerName && b.TrustEpoch == other.TrustEpoch &&
		slices.EqualFunc(b.Own.Certificate, other.Own.Certificate, bytes.Equal)
}

// earnsTicket reports whether a handshake's secret may protect later links. A resumed one's may not, so tickets form no chains.
func earnsTicket(state *tls.ConnectionState) bool {
	return !state.DidResume && state.CurveID == tls.X25519MLKEM768
}

// expiry returns the given limit, or the first expiry in a chain if that is earlier.
func expiry(limit time.Time, chain []*x509.Certificate) time.Time {
	for _, cert := range chain {
		if cert.NotAfter.Before(limit) {
			limit = cert.NotAfter
		}
	}

	return limit
}
