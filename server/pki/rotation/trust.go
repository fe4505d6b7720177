// Package rotation is the state machine for rotating a mesh's root certificate. Its entire state is one value, Trust, which the
// servers store, so a new leader resumes where the previous one stopped. The package is pure: the time, the authorities and the
// hosts' responses are passed as arguments.
package rotation

import (
	"bytes"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
)

// Authority is a root certificate and the provider state needed to sign under it.
type Authority struct {
	Provider string `json:"provider"`
	// State is the provider's state. Its secrets are wrapped under the cluster key.
	State json.RawMessage `json:"state"`
	// Root is in DER, and Key is its ca.KeyOf.
	Root []byte  `json:"root"`
	Key  ca.Hash `json:"key"`
	// Before is the root that this one replaced, and Cross is the certificate with which that root cross-signs this one. Either may be
	// missing.
	Before []byte `json:"before,omitempty"`
	Cross  []byte `json:"cross,omitempty"`
	// Ancestors are the roots that preceded Before in an unbroken series of cross-signed rotations, newest first. Reusable join tokens and
	// machine images pin a root for months, and can still verify the servers through them.
	Ancestors []Ancestor `json:"ancestors,omitempty"`
}

// Ancestor is a retired root, and the certificate with which it cross-signed its successor. Both are in DER.
type Ancestor struct {
	Root  []byte `json:"root"`
	Cross []byte `json:"cross"`
}

// maxAncestors keeps a server's chain within the 10 certificates that hosts accept. The chain also has a leaf, an intermediate,
// Authority.Cross and up to two pinned roots.
const maxAncestors = 5

// lineage returns the Ancestors of a root that this authority cross-signs.
func (a Authority) lineage() []Ancestor {
	if a.Cross == nil {
		return nil
	}
	return slices.Concat([]Ancestor{{Root: a.Before, Cross: a.Cross}}, a.Ancestors[:min(len(a.Ancestors), maxAncestors-1)])
}

// CrossesTo returns the certificates that a client with the given roots needs in addition to Cross to verify this authority's leaves.
func (a Authority) CrossesTo(roots []*x509.Certificate) (crosses [][]byte) {
	newest := slices.IndexFunc(a.Ancestors, func(ancestor Ancestor) bool {
		return slices.ContainsFunc(roots, func(root *x509.Certificate) bool { return bytes.Equal(root.Raw, ancestor.Root) })
	})
	for _, ancestor := range a.Ancestors[:newest+1] {
		crosses = append(crosses, ancestor.Cross)
	}
	return crosses
}

// Trust is the set of roots that a mesh trusts, including the one that currently signs. Its methods return modified copies.
type Trust struct {
	// Serial increases with every step.
	Serial uint64    `json:"serial"`
	Signer Authority `json:"signer"`
	// Other is trusted but doesn't sign. It is the new authority at first, and later the outgoing one.
	Other *Authority `json:"other,omitempty"`
	// Gone is the most recently removed root. Join tokens may still pin it.
	Gone []byte `json:"gone,omitempty"`
	// Crossings lists the issued cross-signatures, oldest first.
	Crossings []Crossing `json:"crossings,omitempty"`
	// LastEmergency is when an emergency rotation last replaced the signer. Certificates signed before then prove nothing.
	LastEmergency time.Time `json:"last_emergency,omitzero"`
	// Rotation is the rotation in progress or, if there is none, the most recent one.
	Rotation Rotation `json:"rotation,omitzero"`
}

// Crossing records that one root has cross-signed another. Roots are identified by their keys.
type Crossing struct {
	By ca.Hash `json:"by"`
	Of ca.Hash `json:"of"`
}

const maxCrossings = 256

// Trusts reports whether key belongs to a trusted root.
func (t Trust) Trusts(key ca.Hash) bool {
	return t.Signer.Key == key || t.Other != nil && t.Other.Key == key
}

// Withdrawn returns the keys of removed roots that a trusted root has cross-signed. Verifiers must reject them, or the authority of an
// aborted rotation could sign forever.
func (t Trust) Withdrawn() (keys ca.Keys) {
	for _, c := range t.Crossings {
		if t.Trusts(c.By) && !t.Trusts(c.Of) {
			keys = append(keys, c.Of)
		}
	}
	return keys
}

func (t Trust) otherRoot() []byte {
	if t.Other == nil {
		return nil
	}
	return t.Other.Root
}

// Bundle returns the trusted roots, with the withdrawn keys revoked.
func (t Trust) Bundle(trustDomain string) (ca.Bundle, error) {
	b, err := bundleOf(trustDomain, t.Signer.Root, t.otherRoot())
	return b.Revoke(t.Withdrawn()...), err
}

// Pins returns the sets of roots that a join token, join.roots or a fingerprint may still name.
func (t Trust) Pins(trustDomain string) (all []ca.Bundle) {
	// A pin that was taken during a rotation covers both roots.
	add := func(root, successor []byte) {
		for _, second := range [][]byte{successor, nil} {
			if b, err := bundleOf(trustDomain, root, second); err == nil && !slices.ContainsFunc(all, b.Equal) {
				all = append(all, b)
			}
		}
	}
	for _, root := range [][]byte{t.otherRoot(), t.Signer.Root, t.Signer.Before, t.Gone} {
		add(root, t.Signer.Root)
	}
	successor := t.Signer.Before
	for _, ancestor := range t.Signer.Ancestors {
		add(ancestor.Root, successor)
		successor = ancestor.Root
	}
	return all
}

func bundleOf(trustDomain string, ders ...[]byte) (ca.Bundle, error) {
	roots, err := x509.ParseCertificates(slices.Concat(ders...))
	if err != nil {
		return ca.Bundle{}, fmt.Errorf("read the stored roots: %w", err)
	}
	return ca.NewBundle(trustDomain, roots...)
}

// Step returns the step for hosts to perform, without Step.Roots. It is zero if no rotation is in progress.
func (t Trust) Step() ca.Step {
	r := t.Rotation
	if !r.Running() {
		return ca.Step{}
	}
	// Include the time, because a restore on new servers can lower the serial.
	step := ca.Step{ID: fmt.Sprintf("%d-%x", t.Serial, r.Since.UnixNano())}
	if t.Other != nil && r.Phase != Distributing {
		step.Leaving, step.Drain = t.Other.Key, r.Phase == Draining
	}
	return step
}
