package ca

import (
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// Reasons for rejecting a peer certificate. Every error from VerifyPeer, and thus from a handshake, wraps exactly one of these,
// or spiffe.ErrCertificate if the certificate has no identity.
var (
	ErrNoCertificate      = errors.New("peer presented no certificate")
	ErrPeerChain          = errors.New("cannot parse the peer's certificates")
	ErrUnknownTrustDomain = errors.New("no root certificates are known for the peer's trust domain")
	ErrNotYetValid        = errors.New("peer's certificate is not yet valid")
	ErrExpired            = errors.New("certificate has expired")
	ErrUsage              = errors.New("peer's certificate is not valid for this purpose")
	ErrUntrusted          = errors.New("peer's certificate does not chain to a root of its trust domain")
	ErrUnexpectedPeer     = errors.New("unexpected peer identity")
)

// maxChainBytes bounds the chain that a peer presents. Ours has about 1 KiB.
const maxChainBytes = 64 << 10

// VerifyPeer verifies rawCerts, as presented in a handshake (leaf first), at time now. usage is ExtKeyUsageClientAuth for an
// inbound connection and ExtKeyUsageServerAuth for an outbound one. It returns the identity and the verified chain, including
// the root.
//
// The leaf must have exactly one URI SAN, which package spiffe must accept. It must not be able to sign certificates or CRLs, and
// must explicitly allow both digital signatures and usage. Only b's roots for the identity's own trust domain are used. accept is
// called last, with the verified identity, and may reject it; nil rejects all. Proving possession of the private key is left to
// the TLS handshake. The result depends only on the arguments, and VerifyPeer is safe for concurrent use.
func VerifyPeer(b Bundle, rawCerts [][]byte, now time.Time, usage x509.ExtKeyUsage, accept func(spiffe.ID) error) (spiffe.ID, Chain, error) {
	if len(rawCerts) == 0 {
		return spiffe.ID{}, nil, ErrNoCertificate
	}
	size := 0
	for _, raw := range rawCerts {
		size += len(raw)
	}
	if size > maxChainBytes {
		return spiffe.ID{}, nil, fmt.Errorf("%w: the chain is too large (%d bytes, maximum %d)", ErrPeerChain, size, maxChainBytes)
	}
	chain, err := ParseChain(rawCerts)
	if err != nil {
		return spiffe.ID{}, nil, fmt.Errorf("%w: %w", ErrPeerChain, err)
	}
	return verifyChain(b, chain, now, usage, accept)
}

func verifyChain(b Bundle, presented Chain, now time.Time, usage x509.ExtKeyUsage, accept func(spiffe.ID) error) (spiffe.ID, Chain, error) {
	if len(presented) == 0 {
		return spiffe.ID{}, nil, ErrNoCertificate
	}
	if len(presented) > maxChain {
		return spiffe.ID{}, nil, fmt.Errorf("%w: the chain is too long (%d certificates, maximum %d)", ErrPeerChain, len(presented), maxChain)
	}
	leaf := presented[0]
	id, err := spiffe.FromCert(leaf)
	if err != nil {
		return spiffe.ID{}, nil, err
	}
	if _, ok := b.domains[id.TrustDomain]; !ok {
		return spiffe.ID{}, nil, fmt.Errorf("%w: %s", ErrUnknownTrustDomain, id)
	}
	if err := checkTimes(leaf, id, now); err != nil {
		return spiffe.ID{}, nil, err
	}
	// Package x509 treats a leaf without extended key usages as valid for all purposes. Here it is valid for none.
	if leaf.KeyUsage&x509.KeyUsageDigitalSignature == 0 || !slices.Contains(leaf.ExtKeyUsage, usage) {
		return spiffe.ID{}, nil, fmt.Errorf("%w: %s", ErrUsage, id)
	}
	verified, err := b.findPath(id, presented, now, usage)
	if err != nil {
		return spiffe.ID{}, nil, err
	}
	if accept == nil {
		return spiffe.ID{}, nil, fmt.Errorf("%w: got %s, but no identities are accepted", ErrUnexpectedPeer, id)
	}
	if err := accept(id); err != nil {
		return spiffe.ID{}, nil, err
	}
	return id, verified, nil
}

// findPath returns a valid, unrevoked path from the leaf to a root of id's trust domain, which b must have.
func (b Bundle) findPath(id spiffe.ID, presented Chain, now time.Time, usage x509.ExtKeyUsage) (Chain, error) {
	roots := b.domains[id.TrustDomain]

	cached := roots.paths.get(presented, usage, now)
	if cached != nil && b.unrevoked(id.TrustDomain, [][]*x509.Certificate{cached}) != nil {
		return cached, nil
	}

	intermediates := x509.NewCertPool()
	for _, cert := range presented[1:] {
		intermediates.AddCert(cert)
	}

	paths, err := presented[0].Verify(x509.VerifyOptions{
		Roots:         roots.pool,
		Intermediates: intermediates,
		CurrentTime:   now,
		KeyUsages:     []x509.ExtKeyUsage{usage},
	})
	if err != nil {
		if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
			if err := checkTimes(invalid.Cert, id, now); err != nil {
				return nil, err
			}
		}
		return nil, fmt.Errorf("%w: %s: %w", ErrUntrusted, id, err)
	}

	path := b.unrevoked(id.TrustDomain, paths)
	if path == nil {
		return nil, fmt.Errorf("%w: %s", ErrRevoked, id)
	}

	roots.paths.add(presented, usage, path)

	return path, nil
}

// checkTimes rejects a certificate outside its validity period. The error includes the time difference, because clock skew
// looks the same as an old certificate.
func checkTimes(cert *x509.Certificate, id spiffe.ID, now time.Time) error {
	if early := cert.NotBefore.Sub(now); early > 0 {
		return fmt.Errorf("%w: the certificate for %s becomes valid in %s, or a clock is wrong", ErrNotYetValid, id, early.Round(time.Second))
	}
	if late := now.Sub(cert.NotAfter); late > 0 {
		return fmt.Errorf("%w: the certificate for %s expired %s ago, or a clock is wrong", ErrExpired, id, late.Round(time.Second))
	}
	return nil
}
