package dataplane

import (
	"crypto/tls"
	"crypto/x509"
	"time"
	"unique"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/sock"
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
func (p *Plane) Leaving() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.leaving.update(p.plan.current(), &p.conns)
}

// update counts the connections in a table that depend on the leaving root.
func (l *leavingCount) update(s *snapshot, conns *connTable) (n int) {
	before := *l
	if *l = (leavingCount{}); s.config.Leaving.IsZero() {
		return 0
	}
	if !before.bundle.SameRoots(s.lasting) {
		before.known = nil
	}
	*l = leavingCount{s.lasting, verdicts{}}
	count := func(proof peerProof) {
		if proof.own != nil && s.config.Peer(proof.domain) != nil { // a peer would cut it for our certificate
			proof.raw = nil
			for _, cert := range proof.own.Chain() {
				proof.raw = proof.raw.with(cert.Raw)
			}
		}
		if ok, asked := before.known[proof.raw[0]]; asked {
			l.known[proof.raw[0]] = ok
		}
		if !proof.trusted(time.Now(), s.lasting, l.known) {
			n++
		}
	}
	for _, c := range conns.live.all() {
		if proof := c.proof(); proof.usage == x509.ExtKeyUsageClientAuth { // the others are among the dialed ones
			count(proof)
		}
	}
	for _, d := range conns.dialed.all() {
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
