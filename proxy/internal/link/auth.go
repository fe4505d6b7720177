package link

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// Auth is the authentication state of one link, which all of its streams share. It starts with the handshake's certificates, and
// follows renewals. A nil *Auth represents a plaintext connection. The exported fields are read-only.
type Auth struct {
	TLS        *tlsrecord.Conn
	Frames     *meshlink.Link // nil if the other proxy doesn't support frames
	Liveness   *liveness.Link
	Opened     time.Time
	TrustEpoch uint64 // in effect before the handshake
	// Multiplexed is set if the link has channels, whose users must not read, write or reset it.
	Multiplexed bool

	manager *Manager

	mu     sync.Mutex
	newest Proof
}

// Handshake describes a completed TLS handshake.
type Handshake struct {
	Conn  *tlsrecord.Conn
	State *tls.ConnectionState
	Role  meshlink.Role
	// Peer is the identity that the handshake has verified.
	Peer spiffe.ID
	// Own is the certificate that this side has presented.
	Own *ca.Leaf
	// TrustEpoch was in effect before the handshake.
	TrustEpoch uint64
}

// NewAuth returns the state of a link after its handshake.
func (m *Manager) NewAuth(h Handshake, watched *liveness.Link) (*Auth, error) {
	usage := x509.ExtKeyUsageClientAuth
	if h.Role == meshlink.Caller {
		usage = x509.ExtKeyUsageServerAuth
	}

	negotiated := h.State.NegotiatedProtocol
	a := &Auth{
		TLS: h.Conn, Liveness: watched, Opened: time.Now(), TrustEpoch: h.TrustEpoch,
		Multiplexed: negotiated == Multiplexed || negotiated == reserving,
		manager:     m, newest: newProof(h.Peer, h.State.PeerCertificates, h.Own, usage),
	}

	if !a.Multiplexed && Carried(negotiated) == negotiated {
		return a, nil
	}

	var err error

	a.Frames, err = meshlink.New(h.Conn, h.State, meshlink.Config{Role: h.Role, Sessions: negotiated == Kept, Trust: a})
	if err == nil {
		a.Frames.PromiseQuickAcks()
	}

	return a, err
}

// Proof returns the newest proof.
func (a *Auth) Proof() Proof {
	if a == nil {
		return Proof{}
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	return a.newest
}

// Renewable reports whether the link can switch to renewed certificates.
func (a *Auth) Renewable() bool { return a != nil && a.Frames != nil }

// PeerRenewed implements meshlink.Trust. It holds the lock from loading the plan until the proof is stored, so the review of a
// concurrent plan change either finds the new proof, or that plan was used to verify it.
func (a *Auth) PeerRenewed(chain ca.Chain) error {
	a.mu.Lock()
	defer a.mu.Unlock()

	bundle, old := a.manager.bundle(), a.newest
	if old.Revoked(&bundle) { // the link is about to be closed, and must not escape that
		return fmt.Errorf("%w: %s", ca.ErrRevoked, old.ID)
	}

	if _, _, err := ca.VerifyPeer(bundle, chain.DER(), time.Now(), old.usage, ca.Expect(old.ID)); err != nil {
		return err
	}

	a.newest = newProof(old.ID, chain, old.Own, old.usage)
	a.manager.Proofs.WithLabelValues("accepted").Inc()

	return nil
}

// OwnRenewed implements meshlink.Trust.
func (a *Auth) OwnRenewed(leaf *ca.Leaf) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.newest.Own = leaf
}

// ProofRejected implements meshlink.Trust.
func (a *Auth) ProofRejected(err error) {
	a.manager.Proofs.WithLabelValues("rejected").Inc()
	a.manager.Log.LogAttrs(context.Background(), slog.LevelDebug, "rejected a renewed certificate on an open connection",
		slog.String("identity", a.Proof().ID.String()), slog.Any("error", err))
}

// PendingRenewal returns this side's certificate if it is valid, the other proxy hasn't accepted it yet, and the link can prove it.
// Otherwise, or if the link's current key is revoked, it returns nil.
func (a *Auth) PendingRenewal(now time.Time, trust Trust) *ca.Leaf {
	if !a.Renewable() || a.Liveness.Silent() { // TCP gives up much sooner on a link with unacknowledged data
		return nil
	}

	proof := a.Proof()
	leaf := trust.Leaves[proof.OwnID()]
	if leaf == nil || sameChain(leaf, proof.Own) || now.After(leaf.NotAfter()) {
		return nil
	}

	// Don't renew a revoked key's link: the other proxy would accept the proof if it hasn't received the revocation yet.
	if trust.Bundle.IsRevoked(ca.KeyOf(proof.Own.Chain()[0])) {
		return nil
	}

	return leaf
}

// Reusable reports whether the link may carry another stream: it is younger than maxAge, and a new handshake would present the same
// certificate and trust the same roots and keys.
func (a *Auth) Reusable(now time.Time, trust Trust, maxAge time.Duration) bool {
	proof := a.Proof()
	leaf := trust.Leaves[proof.OwnID()]

	return a.TrustEpoch == trust.Epoch && now.Sub(a.Opened) < maxAge && !proof.Expired(now) &&
		leaf != nil && sameChain(leaf, proof.Own) && !now.After(leaf.NotAfter())
}

// AnnounceCut records why the whole link is about to be reset, and tells the other proxy if it supports that. It never blocks.
func (a *Auth) AnnounceCut(reason string) {
	if a == nil {
		return
	}

	a.TLS.SetCause(&meshlink.CutError{Reason: reason})
	if a.Frames != nil {
		a.Frames.AnnounceCut(reason)
	}
}

func sameChain(a, b *ca.Leaf) bool {
	return a == b || slices.EqualFunc(a.Chain(), b.Chain(), (*x509.Certificate).Equal)
}
