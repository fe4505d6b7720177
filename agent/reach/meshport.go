package reach

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/netguard"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
)

// A proxy that is just starting refuses connections, so a refusal must repeat to count.
const (
	refusalRetries = 3
	refusalPause   = 500 * time.Millisecond
)

// MeshPort tests whether a mesh port responds to a TLS handshake. It presents no certificate, so it can't reach an application. If dialer
// is nil, it probes over TCP.
func MeshPort(ctx context.Context, dialer system.Dialer, target observation.MeshPortProbe) observation.ProbeResult {
	conn, err := connect(ctx, dialer, target.Address)
	for range refusalRetries {
		if !errors.Is(err, syscall.ECONNREFUSED) {
			break
		}

		retry.Sleep(ctx, refusalPause)
		conn, err = connect(ctx, dialer, target.Address)
	}
	if err != nil {
		return Failure(ctx, "the connection to "+target.Address, err)
	}
	defer func() { _ = conn.Close() }()

	// With no roots, the handshake ends at the proxy's first response: a certificate while it serves readiness probes, or else an alert.
	config := &tls.Config{ServerName: target.ServerName, RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS13}
	err = tls.Client(conn, config).HandshakeContext(ctx)

	result := observation.ProbeResult{Passed: isTLSResponse(err), Link: observation.Link{From: ipOf(conn.LocalAddr()), To: ipOf(conn.RemoteAddr())}}
	if !result.Passed {
		result.Reason = target.Address + " accepted the connection, but did not respond to the probe, which is normal for Envoy"
	}

	return result
}

func connect(ctx context.Context, dialer system.Dialer, address string) (net.Conn, error) {
	if dialer == nil {
		dialer = &net.Dialer{Control: netguard.Control}
	}

	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()

	return dialer.DialContext(ctx, "tcp", address)
}

func isTLSResponse(err error) bool {
	_, sentCertificate := errors.AsType[*tls.CertificateVerificationError](err)
	operation, ok := errors.AsType[*net.OpError](err)

	return sentCertificate || ok && operation.Op == "remote error" // crypto/tls has no exported type for a received alert
}

func ipOf(address net.Addr) netip.Addr {
	parsed, _ := netip.ParseAddrPort(address.String()) // zero means unknown

	return parsed.Addr()
}

// Failure returns the result for a connection that couldn't be established. Only the errors that a firewall or a missing route
// causes fail a probe, and only if ctx didn't cut the attempt short.
func Failure(ctx context.Context, connection string, err error) observation.ProbeResult {
	deadline, hasDeadline := ctx.Deadline()
	_, isLookup := errors.AsType[*net.DNSError](err)

	switch {
	case ctx.Err() != nil, hasDeadline && !time.Now().Before(deadline), isLookup:
	case os.IsTimeout(err):
		return observation.ProbeResult{Failed: true, Reason: connection + " timed out"}
	case errors.Is(err, syscall.ECONNREFUSED):
		return observation.ProbeResult{Failed: true, Reason: connection + " was refused"}
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH), errors.Is(err, syscall.EACCES):
		return observation.ProbeResult{Failed: true, Reason: connection + " was rejected or has no route"}
	}

	return observation.ProbeResult{Reason: fmt.Sprintf("%s could not be tested: %v", connection, err)}
}
