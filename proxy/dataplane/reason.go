package dataplane

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
)

// Reason explains why the proxy rejected or closed a connection. The values are used as labels on mesh_connections_refused_total and
// mesh_connections_cut_total, so the meaning of an existing value must never change.
type Reason string

// The reasons.
const (
	ReasonDenied           Reason = "denied"              // an intention denies, or none allows
	ReasonPolicyChanged    Reason = "policy-changed"      // it was allowed, and the plan now denies it
	ReasonRemoved          Reason = "removed"             // the plan has no such instance or listener any more
	ReasonUnknownName      Reason = "unknown-name"        // the server name picks no local instance
	ReasonProtocol         Reason = "protocol-mismatch"   // the proxies disagree about the protocol of the port
	ReasonOverload         Reason = "overload"            // a limit was reached
	ReasonRateLimited      Reason = "rate-limited"        // the service gets more new connections than its rate limit allows
	ReasonDraining         Reason = "draining"            // the process is stopping
	ReasonDrained          Reason = "instance-drained"    // an operator drained the instance, and asked for its sessions to be closed
	ReasonIdle             Reason = "idle"                // no data for too long
	ReasonAged             Reason = "max-connection-age"  // it is idle, and older than the service allows
	ReasonExpired          Reason = "certificate-expired" // one of the connection's certificates has expired
	ReasonUntrusted        Reason = "untrusted"           // the peer's roots were removed from the bundle
	ReasonRevoked          Reason = "revoked"             // the peer's certificate was revoked
	ReasonNoInstance       Reason = "no-healthy-instance" // there is no instance to connect to
	ReasonConnect          Reason = "connect-failed"      // every instance that was tried refused or did not answer
	ReasonHandshakeTimeout Reason = "timeout"             // the handshake took too long
	ReasonPlaintext        Reason = "plaintext"           // the first bytes were not TLS
	ReasonNoCertificate    Reason = "no-certificate"      // the peer presented none, or one without an identity
	ReasonNoLeaf           Reason = "no-leaf"             // the proxy has no valid certificate for its own side
	ReasonClosed           Reason = "closed"              // the peer closed the connection during the handshake
	ReasonPeerRefused      Reason = "refused-by-peer"     // the peer did not accept our certificate
	ReasonLost             Reason = "lost"                // the remote side stopped acknowledging data: its host or the network is down
	ReasonClientGone       Reason = "client-gone"         // the client's socket no longer exists, but the server kept its side open
	ReasonNotHTTP          Reason = "not-http"            // denied: the matching intention has HTTP rules, and this is not HTTP
	ReasonFilterRefused    Reason = "filter-refused"      // one of the service's filters rejected it
	ReasonFilterFailed     Reason = "filter-failed"       // an error or a panic of a filter
	ReasonFilterMissing    Reason = "filter-missing"      // the proxy can't run a filter of the service on it
	ReasonReset            Reason = "reset"               // in the access log: one side cut a session
	ReasonOther            Reason = "other"
)

// denies reports whether r closes a connection that is no longer allowed.
func (r Reason) denies() bool {
	return r == ReasonPolicyChanged || r == ReasonUntrusted || r == ReasonRevoked
}

// errUnknownName means that a server name picks no instance.
var errUnknownName = errors.New("no instance on this host has this server name")

// handshakeReason returns the reason for an error of a handshake.
func handshakeReason(err error) Reason {
	var record tls.RecordHeaderError
	var network net.Error
	switch {
	case errors.Is(err, errUnknownName):
		return ReasonUnknownName
	case errors.As(err, &record):
		return ReasonPlaintext
	case errors.Is(err, ca.ErrNoLeaf):
		return ReasonNoLeaf
	case errors.Is(err, ca.ErrRevoked):
		return ReasonRevoked
	case errors.Is(err, ca.ErrUnknownTrustDomain), errors.Is(err, ca.ErrUntrusted), errors.Is(err, ca.ErrUsage),
		errors.Is(err, ca.ErrPeerChain), errors.Is(err, ca.ErrUnexpectedPeer):
		return ReasonUntrusted
	case errors.Is(err, ca.ErrExpired), errors.Is(err, ca.ErrNotYetValid):
		return ReasonExpired
	case errors.Is(err, ca.ErrNoCertificate), errors.Is(err, spiffe.ErrCertificate):
		return ReasonNoCertificate
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded),
		errors.As(err, &network) && network.Timeout():
		return ReasonHandshakeTimeout
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return ReasonClosed
	default:
		return untypedReason(err)
	}
}

// untypedReason recognizes errors of crypto/tls by their text, as there is nothing else to compare them with. If a text changes, the reason
// becomes "other".
func untypedReason(err error) Reason {
	var alert tls.AlertError
	switch text := err.Error(); {
	case errors.As(err, &alert):
		return ReasonPeerRefused
	case text == "tls: client didn't provide a certificate":
		return ReasonNoCertificate
	case strings.HasPrefix(text, "tls: client requested unsupported application protocols"):
		return ReasonProtocol
	default:
		return ReasonOther
	}
}
