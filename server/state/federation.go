package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// FetchedBundle is the last response from a federated trust domain's bundle endpoint.
type FetchedBundle struct {
	// Bundle is the last valid response, which changed at Updated, or "" if there was none.
	Bundle  string    `json:"bundle,omitempty"`
	Updated time.Time `json:"updated,omitzero"`
	// Error is the reason that fetches have failed since FailingSince.
	Error        string    `json:"error,omitempty"`
	FailingSince time.Time `json:"failing_since,omitzero"`
}

// JWTKey is a JWT-SVID signing key. It is used from its start time until the next key takes over.
type JWTKey struct {
	ID   string    `json:"id"`
	From time.Time `json:"from"`
	// Public is PKIX. Wrapped is PKCS #8, under the cluster key.
	Public  []byte `json:"public"`
	Wrapped []byte `json:"wrapped"`
}

// The tables for the contents of SPIFFE bundles other than the mesh's own roots.
var (
	// Federations, by trust domain.
	Federations = namedKind("federation", catalog.MinFeatureLevel, func(f catalog.Federation) string { return f.Name })
	// FetchedBundles, under the keys of Federations.
	FetchedBundles = byName[FetchedBundle]("fetched-bundle")
	// JWTKeys has one record, which lists the oldest key first. Deleting it revokes all JWT-SVIDs, and the leader generates new keys.
	JWTKeys = singleton[[]JWTKey]("jwt-keys")
)
