package link

import (
	"crypto/x509"
	"time"
	"unique"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
)

// Proof records the certificates that authenticate a link. The zero value represents a plaintext connection.
type Proof struct {
	ID    spiffe.ID // of the remote side
	Key   ca.Hash   // of its leaf
	Until time.Time // the earliest expiry in its chain; zero means never
	Own   *ca.Leaf  // what this side has presented; may be nil

	raw   rawChain // the remote side's chain as it was presented
	usage x509.ExtKeyUsage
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

// newProof returns the proof for a chain that has been verified to have id, on a link on which this side has presented own.
func newProof(id spiffe.ID, chain ca.Chain, own *ca.Leaf, usage x509.ExtKeyUsage) Proof {
	proof := Proof{usage: usage, ID: id, Own: own, Key: ca.KeyOf(chain[0])}

	for _, cert := range chain {
		proof.raw = proof.raw.with(cert.Raw)
		if proof.Until.IsZero() || cert.NotAfter.Before(proof.Until) {
			proof.Until = cert.NotAfter
		}
	}

	return proof
}

// AtDestination reports whether this side has accepted the link.
func (p Proof) AtDestination() bool { return p.usage == x509.ExtKeyUsageClientAuth }

// OwnID returns the identity that this side has presented, or the zero ID.
func (p Proof) OwnID() spiffe.ID {
	if p.Own == nil {
		return spiffe.ID{}
	}

	return p.Own.ID()
}

// WithOwnChain returns a proof for which Trusted checks this side's chain. Own must not be nil.
func (p Proof) WithOwnChain() Proof {
	p.raw = nil
	for _, cert := range p.Own.Chain() {
		p.raw = p.raw.with(cert.Raw)
	}

	return p
}

// Expired reports whether the remote side's chain has expired. The destination also enforces the expiry of its own certificate.
func (p Proof) Expired(now time.Time) bool {
	if p.AtDestination() && p.Own != nil && now.After(p.Own.NotAfter()) {
		return true
	}

	return !p.Until.IsZero() && now.After(p.Until)
}

// FirstExpiry returns when the first certificate of either side expires.
func (p Proof) FirstExpiry() time.Time {
	if p.Own != nil && p.Own.NotAfter().Before(p.Until) {
		return p.Own.NotAfter()
	}

	return p.Until
}

// Revoked reports whether a bundle revokes the remote side's key.
func (p Proof) Revoked(bundle *ca.Bundle) bool {
	return len(p.raw) > 0 && bundle.IsRevokedIn(p.ID.TrustDomain, p.Key)
}

// Trusted reports whether the remote side's chain, if there is one, leads to a root of the bundle. It ignores expiry.
func (p Proof) Trusted(now time.Time, bundle *ca.Bundle, known Verdicts) bool {
	if len(p.raw) == 0 {
		return true
	}

	if trusted, ok := known[p.raw[0]]; ok {
		return trusted
	}

	if now.After(p.Until) {
		now = p.Until
	}

	_, _, err := ca.VerifyPeer(*bundle, p.raw.der(), now, p.usage, ca.AcceptAny)
	known[p.raw[0]] = err == nil

	return err == nil
}

// Verdicts caches, by leaf certificate, whether one bundle trusts a chain. Many links share the same leaf.
type Verdicts map[unique.Handle[string]]bool

// Inherit copies the verdict on a link's proof from another cache for the same roots.
func (v Verdicts) Inherit(from Verdicts, p Proof) {
	if trusted, ok := from[p.raw[0]]; ok {
		v[p.raw[0]] = trusted
	}
}
