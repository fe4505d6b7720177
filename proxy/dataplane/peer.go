package dataplane

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"time"
	"unique"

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
	raw    rawChain // the peer's chain as it was presented
	key    ca.Hash  // of its leaf
	usage  x509.ExtKeyUsage
	domain string    // its trust domain
	own    *ca.Leaf  // what this side has presented; may be nil
	until  time.Time // the earliest end of a certificate of either side; zero is never
}

// rawChain is certificates in DER, the leaf first. All connections of a peer share their bytes.
type rawChain []unique.Handle[string]

func (c rawChain) with(der []byte) rawChain { return append(c, unique.Make(string(der))) }

func (c rawChain) der() [][]byte {
	out := make([][]byte, len(c))
	for i, cert := range c {
		out[i] = []byte(cert.Value())
	}
	return out
}

// newPeerProof keeps the proof of a finished handshake, in which this side presented own.
func newPeerProof(cs tls.ConnectionState, own *ca.Leaf, usage x509.ExtKeyUsage) peerProof {
	id, _ := ca.PeerID(cs) // the handshake has verified it
	proof := peerProof{usage: usage, domain: id.TrustDomain, own: own, key: ca.KeyOf(cs.PeerCertificates[0])}
	for _, cert := range cs.PeerCertificates {
		proof.raw = proof.raw.with(cert.Raw)
		if proof.until.IsZero() || cert.NotAfter.Before(proof.until) {
			proof.until = cert.NotAfter
		}
	}
	if own != nil && own.NotAfter().Before(proof.until) {
		proof.until = own.NotAfter()
	}
	return proof
}

// verdicts keeps by leaf whether one bundle trusts a peer, because many connections have the same peer.
type verdicts map[unique.Handle[string]]bool

// review checks the peer against the revoked keys of a snapshot and, if they may have changed, against its roots.
func (p peerProof) review(now time.Time, s *snapshot, rootsChanged bool, known verdicts) Reason {
	switch {
	case len(p.raw) == 0:
		return ""
	case s.config.Bundle.IsRevokedIn(p.domain, p.key):
		return ReasonRevoked
	case rootsChanged && !p.trusted(now, s.config.Bundle, known):
		return ReasonUntrusted
	default:
		return ""
	}
}

// trusted reports whether the peer's chain leads to a root of the bundle. Expiry has its own rules, see connection.review.
func (p peerProof) trusted(now time.Time, b ca.Bundle, known verdicts) bool {
	ok, asked := known[p.raw[0]]
	if !asked {
		if p.expired(now) {
			now = p.until
		}
		_, _, err := ca.VerifyPeer(b, p.raw.der(), now, p.usage, ca.AcceptAny)
		ok = err == nil
		known[p.raw[0]] = ok
	}
	return ok
}

// proof returns c.peer, which an outbound session gets when it is in the table already.
func (c *connection) proof() peerProof {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.peer
}

// leavingCount is what Leaving keeps from one call to the next: the verdicts of a bundle about the peers that were connected.
type leavingCount struct {
	bundle ca.Bundle
	known  verdicts
}

// Leaving returns how many connections with other proxies would be cut if the root that the plan calls leaving were gone.
func (p *Plane) Leaving() (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s, before := p.current(), p.leaving
	if p.leaving = (leavingCount{}); s.config.Leaving.IsZero() {
		return 0
	}
	if !before.bundle.SameRoots(s.lasting) {
		before.known = nil
	}
	p.leaving = leavingCount{s.lasting, verdicts{}}
	count := func(proof peerProof) {
		if proof.own != nil && s.config.Peer(proof.domain) != nil { // a peer would cut it for our certificate
			proof.raw = nil
			for _, cert := range proof.own.Chain() {
				proof.raw = proof.raw.with(cert.Raw)
			}
		}
		if ok, asked := before.known[proof.raw[0]]; asked {
			p.leaving.known[proof.raw[0]] = ok
		}
		if !proof.trusted(time.Now(), s.lasting, p.leaving.known) {
			n++
		}
	}
	for _, c := range p.connections.all() {
		if proof := c.proof(); proof.usage == x509.ExtKeyUsageClientAuth { // the others are among the dialed ones
			count(proof)
		}
	}
	for _, d := range p.dialed.all() {
		count(d.proof)
	}
	return n
}

func (p peerProof) expired(now time.Time) bool { return !p.until.IsZero() && now.After(p.until) }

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
func (p *Plane) reviewDialed(now time.Time, s *snapshot, rootsChanged bool, known verdicts) {
	for _, d := range p.dialed.all() {
		if now.After(d.proof.until.Add(expiryGrace)) || d.proof.review(now, s, rootsChanged, known) != "" {
			reset(d)
		}
	}
}

// secure begins TLS on a connection to an endpoint. The peer proves that it is the endpoint's service, and agrees to speak the protocol alpn.
func (p *Plane) secure(ctx context.Context, tc *net.TCPConn, e *endpoint, alpn string) (*tlsrecord.Conn, error) {
	before := p.current()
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
		d.proof.own = before.leaves[e.key.source]
		p.dialed.add(d)
		e.expires.Store(min(d.proof.until.Unix(), cmp.Or(e.expires.Load(), d.proof.until.Unix())))
		// The bundle may have changed after the handshake used it, and before the connection was in the set.
		if s := p.current(); s != before && d.proof.review(time.Now(), s, true, verdicts{}) != "" {
			err = ca.ErrUntrusted
		}
	}
	if err != nil {
		reset(d)
		return nil, fmt.Errorf("connect to %s (%s): %w", e.key.address, e.key.serverName, err)
	}
	return conn, nil
}
