package dataplane

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// renewMargin is how long before the end of a peer's certificate the pools to it are replaced. Only the side that sends requests can
	// leave a kept connection without a race, so it has to act first, and clocks may differ by 5 min.
	renewMargin = 6 * time.Minute
	// renewPause is the least time between two replacements of a pool: the peer may have no newer certificate.
	renewPause = time.Minute
	// drainMargin is how long before the end the side that answers asks callers to leave.
	drainMargin = 10 * time.Second
)

// peerProof is what made a TLS connection trusted. The zero value is that of a plain connection, which needs no proof.
type peerProof struct {
	raw   [][]byte // the peer's chain as it was presented
	usage x509.ExtKeyUsage
	until time.Time // the earliest end of a certificate of either side; zero is never
}

// newPeerProof keeps the proof of a finished handshake, in which this side presented own.
func newPeerProof(cs tls.ConnectionState, own *ca.Leaf, usage x509.ExtKeyUsage) peerProof {
	proof := peerProof{usage: usage}
	for _, cert := range cs.PeerCertificates {
		proof.raw = append(proof.raw, cert.Raw)
		if proof.until.IsZero() || cert.NotAfter.Before(proof.until) {
			proof.until = cert.NotAfter
		}
	}
	if own != nil && own.NotAfter().Before(proof.until) {
		proof.until = own.NotAfter()
	}
	return proof
}

// review checks the peer's chain against the roots of a snapshot. Many connections have the same peer, so verdicts keeps the results of
// this review by leaf.
func (p *peerProof) review(now time.Time, s *snapshot, verdicts map[string]error) Reason {
	if len(p.raw) == 0 {
		return ""
	}
	err, known := verdicts[string(p.raw[0])]
	if !known {
		_, _, err = ca.VerifyPeer(s.config.Bundle, p.raw, now, p.usage, ca.AcceptAny)
		verdicts[string(p.raw[0])] = err
	}
	if err != nil {
		return ReasonUntrusted
	}
	return ""
}

func (p *peerProof) expired(now time.Time) bool { return !p.until.IsZero() && now.After(p.until) }

// dialedConn is the TCP connection under the TLS of a connection to another proxy, or to a host outside the mesh. It is in its set until
// it is closed. A connection to a proxy enters the set at the end of its handshake.
type dialedConn struct {
	*sock.Conn
	set   *set[*dialedConn]
	proof peerProof
}

// Close closes the connection.
func (d *dialedConn) Close() error {
	d.set.remove(d)
	return d.Conn.Close()
}

// reviewDialed resets the connections to other proxies that are not trusted any more. A TCP session that is idle ends earlier, see
// connection.review. Pools were replaced before their certificates ended, so a connection that is left long after is stuck.
func (p *Plane) reviewDialed(now time.Time, s *snapshot, bundleChanged bool, verdicts map[string]error) {
	for _, d := range p.dialed.all() {
		if now.After(d.proof.until.Add(expiryGrace)) || bundleChanged && d.proof.review(now, s, verdicts) != "" {
			reset(d)
		}
	}
}

// dialMesh connects to an endpoint with TLS. The peer proves that it is the endpoint's service, and agrees to speak the protocol alpn.
func (p *Plane) dialMesh(ctx context.Context, e *endpoint, alpn string) (*tlsrecord.Conn, error) {
	before := p.current()
	tc, err := e.dialer.TCP(ctx, e.key.address)
	if err != nil {
		return nil, err
	}
	d := &dialedConn{Conn: sock.New(tc), set: &p.dialed}
	offered := []string{alpn}
	if alpn == alpnReceipt {
		offered = append(offered, alpnTCP) // an older proxy gives none
	}
	l7.BeginTLS(ctx)
	limited, cancel := context.WithTimeout(ctx, p.limits.HandshakeTimeout)
	defer cancel()
	conn, cs, err := tlsrecord.Client(limited, d, ca.ClientConfig(ca.ClientOptions{
		Leaf:       func() (*tls.Certificate, error) { return p.current().certificate(e.key.source) },
		Bundle:     p.bundle,
		Accept:     ca.Expect(e.key.service),
		ServerName: e.key.serverName,
		ALPN:       offered,
	}))
	if err == nil && !slices.Contains(offered, cs.NegotiatedProtocol) {
		err = fmt.Errorf("the proxy there speaks %q, want %q", cs.NegotiatedProtocol, alpn)
	}
	if err == nil && cs.NegotiatedProtocol == alpnReceipt {
		err = awaitReceipt(ctx, conn)
	}
	if err == nil {
		d.proof = newPeerProof(cs, nil, x509.ExtKeyUsageServerAuth)
		p.dialed.add(d)
		e.expires.Store(min(d.proof.until.Unix(), cmp.Or(e.expires.Load(), d.proof.until.Unix())))
		// The bundle may have changed after the handshake used it, and before the connection was in the set.
		if s := p.current(); s != before && d.proof.review(time.Now(), s, map[string]error{}) != "" {
			err = ca.ErrUntrusted
		}
	}
	if err != nil {
		reset(d)
		return nil, fmt.Errorf("connect to %s (%s): %w", e.key.address, e.key.serverName, err)
	}
	return conn, nil
}
