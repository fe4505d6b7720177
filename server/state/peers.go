package state

import (
	"crypto/x509"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
)

// A Pairing is the trust relationship with a peer mesh. It is created with the first peering token.
type Pairing struct {
	// Key authenticates this side to the peer's servers, and is wrapped with the cluster key. Own and Theirs are public key hashes.
	Key    []byte  `json:"key,omitempty"`
	Own    ca.Hash `json:"own,omitzero"`
	Theirs ca.Hash `json:"theirs,omitzero"`
	// Token is the hash of the secret that admits a mesh, until TokenEnds.
	Token     ca.Hash   `json:"token,omitzero"`
	TokenEnds time.Time `json:"token_ends,omitzero"`
	// TokenParent is the accessor of the API token that created Token.
	TokenParent string `json:"token_parent,omitempty"`
	// Dials is true if this side redeemed the token, and therefore initiates the connections.
	Dials bool `json:"dials,omitzero"`
	// Joined lists the addresses in that token.
	Joined []string `json:"joined,omitempty"`
	// Site is the peer's latest description of itself.
	Site Site `json:"site,omitzero"`
	// Complete is true once a full catalog has been stored. Until then, Imports are ignored.
	Complete bool `json:"complete,omitzero"`
	// Ended is when the peer removed this mesh. If it is set, no other field is.
	Ended time.Time `json:"ended,omitzero"`
}

// Paired reports whether the peer is trusted.
func (p Pairing) Paired() bool { return !p.Theirs.IsZero() }

// A Site is the description of itself that a mesh sends to a peer mesh.
type Site struct {
	TrustDomain string `json:"trust_domain"`
	// Roots are DER-encoded. Roots and Revoked apply only to TrustDomain.
	Roots   [][]byte `json:"roots"`
	Revoked ca.Keys  `json:"revoked,omitzero"`
	// Draining is true if one of the roots is about to be removed.
	Draining bool           `json:"draining,omitzero"`
	Gateways peers.Gateways `json:"gateways"`
	// Servers is empty on the side that dials.
	Servers []string `json:"servers,omitempty"`
	// FeatureLevel is the sending server's catalog.FeatureLevel. It is 0 in old stored records, and from a peer that is too old.
	FeatureLevel int `json:"feature_level,omitzero"`
}

// Bundle parses the roots.
func (s Site) Bundle() (ca.Bundle, error) {
	roots, err := x509.ParseCertificates(slices.Concat(s.Roots...))
	if err != nil {
		return ca.Bundle{}, fmt.Errorf("roots of %s: %w", s.TrustDomain, err)
	}
	return ca.NewBundle(s.TrustDomain, roots...)
}

// A PeerStream is the status of the connection to a peer mesh's servers.
type PeerStream struct {
	// ID identifies the only stream that may store the peer's updates. It is empty if there is none.
	ID        string           `json:"id,omitempty"`
	Since     time.Time        `json:"since"`
	Heard     time.Time        `json:"heard,omitzero"`
	RoundTrip catalog.Duration `json:"round_trip,omitzero"`
	Error     string           `json:"error,omitempty"`
	// Claimed is when the stream started. It is cleared once the stream has stored the peer's catalog.
	Claimed time.Time `json:"claimed,omitzero"`
	// TooOld is set if Error is that the peer's feature level is too low.
	TooOld bool `json:"too_old,omitzero"`
	// Trusts is the hash of this mesh's roots, as the peer has distributed them to its hosts.
	Trusts ca.Hash `json:"trusts,omitzero"`
	// Listing is zero unless the peer mesh is a connected datacenter.
	Listing ListingStatus `json:"listing,omitzero"`
	// Withheld has the exported services that aren't sent, because they exceed the peer mesh's limits.
	Withheld Withheld `json:"withheld,omitzero"`
}

// Withheld counts the services that one mesh doesn't send to another. Example is the name of one of them.
type Withheld struct {
	Count   int    `json:"count"`
	Example string `json:"example"`
}

// A ListingStatus describes the instances that a datacenter lists to this mesh.
type ListingStatus struct {
	// Server has the stream, and is the only server that has the instances.
	Server string `json:"server"`
	// TooLarge is set if no instance is served, because there are too many.
	TooLarge bool `json:"too_large,omitzero"`
	// Withheld has the services that the datacenter omits to stay within the limits. Lookups of them fail.
	Withheld Withheld `json:"withheld,omitzero"`
	// OutOfRange counts the instances with an address outside the peer's listed ranges, and Example is one such address.
	OutOfRange int    `json:"out_of_range,omitzero"`
	Example    string `json:"example,omitempty"`
	// Invalid counts the instances that failed validation.
	Invalid int `json:"invalid,omitzero"`
}

// An ImportKey names a service of a peer.
type ImportKey struct {
	Peer    string
	Service catalog.Name
}

// The tables for peering.
var (
	Peers = namedKind("peer", catalog.MinFeatureLevel, func(p peers.Peer) string { return p.Name })
	// Pairings and PeerStreams have the keys of Peers.
	Pairings    = byName[Pairing]("pairing")
	PeerStreams = byName[PeerStream]("peer-stream")
	// Imports is read through Snapshot.Import.
	Imports = newTable(table[ImportKey, peers.Service]{
		kind: "import", read: lenient[ImportKey, peers.Service],
		encode: func(k ImportKey) []string { return append([]string{k.Peer}, encodeService(k.Service)...) },
		decode: func(s []string) (ImportKey, error) {
			service, err := decodeService(s[1:])
			return ImportKey{s[0], service}, err
		},
	})
)

// Import returns a service of a peer whose catalog is complete.
func (s *Snapshot) Import(key ImportKey) (Record[peers.Service], bool) {
	pairing, _ := Pairings.Get(s, key.Peer)
	if rec, ok := Imports.Get(s, key); ok && rec.Err == nil && pairing.Value.Complete {
		return rec, true
	}
	return Record[peers.Service]{}, false
}

// ImportsOf yields the stored part of a peer's catalog, even if it is incomplete.
func (s *Snapshot) ImportsOf(peer string) iter.Seq2[ImportKey, Record[peers.Service]] {
	return tableImpl(Imports).under(s, joinPath(string(Imports.Kind()), peer)+"/")
}

// PeerDomains returns the trust domain of each paired peer. In a transaction, it adds a dependency on all pairings.
func PeerDomains(r Reader) map[string]string {
	all := map[string]string{}
	for name := range Pairings.All(r) {
		if rec, _ := Pairings.Get(r, name); rec.Value.Paired() {
			all[name] = rec.Value.Site.TrustDomain
		}
	}
	return all
}

// NameAtPeer returns the user-facing name of a peer's service, such as "site-b:web", or "" for any other identity.
func NameAtPeer(r Reader, id spiffe.ID) string {
	for name, domain := range PeerDomains(r) {
		if domain == id.TrustDomain && id.Kind == spiffe.KindService {
			return catalog.WithPeer(name, catalog.Name{Namespace: id.Namespace, Name: id.Name}.Short())
		}
	}
	return ""
}

// RevokedByPeers returns the keys that peers have revoked, each within its own trust domain. If the total exceeds room, the longest lists
// are truncated, so that no peer can crowd out another.
func (s *Snapshot) RevokedByPeers(room int) (keys ca.Keys) {
	var sites []Site
	for _, rec := range Pairings.All(s) {
		sites = append(sites, rec.Value.Site)
	}
	slices.SortStableFunc(sites, func(a, b Site) int { return len(a.Revoked) - len(b.Revoked) })
	for i, site := range sites {
		share := max(room-len(keys), 0) / (len(sites) - i)
		for _, key := range site.Revoked[:min(len(site.Revoked), share)] {
			keys = append(keys, key.Within(site.TrustDomain))
		}
	}
	return keys
}

// FactsOf is like Facts, for a single destination. It also records whether the destination is exported to each peer.
func FactsOf(r Reader, destination catalog.Name, all ...intentions.Intention) intentions.Facts {
	facts := Facts(r, destination.Namespace, all...)
	for name, peer := range facts.Peers {
		peer.Exported = Exported(r, destination, name)
		facts.Peers[name] = peer
	}
	return facts
}

// peersIn returns the peers that intentions name, by name or by trust domain; nil if there are none.
func peersIn(r Reader, all []intentions.Intention) map[string]intentions.Peer {
	found, domains := map[string]intentions.Peer{}, PeerDomains(r.snapshot())
	for _, i := range all {
		if name, _ := catalog.CutPeer(i.Source); name != "" {
			found[name] = intentions.Peer{TrustDomain: domains[name]}
		}
		for name, domain := range domains {
			if strings.HasPrefix(i.Source, "spiffe://"+domain+"/") {
				found[name] = intentions.Peer{TrustDomain: domain}
			}
		}
	}
	if len(found) == 0 {
		return nil
	}
	return found
}
