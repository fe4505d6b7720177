package outage

import (
	"context"
	"crypto/tls"
	"errors"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
)

// probeTimeout allows for two lost SYN packets.
const probeTimeout = 3500 * time.Millisecond

var errVerified = errors.New("the proxy has proved its identity")

// probe reports whether the target's proxy serves its readiness name with a valid certificate for the service.
func (m *Monitor) probe(ctx context.Context, t target) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	conn, err := m.cfg.Dialer.DialContext(ctx, "tcp", t.Address)
	if err != nil {
		return false
	}
	defer func() { _ = conn.Close() }()

	config := ca.ClientConfig(ca.ClientOptions{
		ServerName: t.ServerName,
		ALPN:       []string{"h2", "http/1.1"}, // Envoy needs one of them to select a filter chain
		Bundle:     m.cfg.Roots,
		Accept:     ca.Expect(spiffe.Service(m.cfg.TrustDomain(), t.Service.Namespace, t.Service.Name)),
	})

	// TLS 1.3 gets here only after it has verified the proxy's certificate and signature. Hanging up now keeps the probe away from the
	// application, and needs no identity, which a DNS client doesn't have.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		_ = conn.Close()
		return nil, errVerified
	}

	return errors.Is(tls.Client(conn, config).HandshakeContext(ctx), errVerified)
}
