package topic

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/server/federation"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/state"
)

const (
	topicBundles = "bundles"
	topicCA      = "ca"
)

// trustSets holds the trust bundles, the current step of a CA rotation and the revoked keys. Hub.mu guards it.
type trustSets struct {
	*view

	currentRoots func() ca.Bundle
	bundle       ca.Bundle // what roots contains
	roots        *itemset
	ca           *itemset
	bundles      *itemset
}

func changesBundles(c state.Change) bool {
	return c.Kind == state.Federations.Kind() || c.Kind == state.FetchedBundles.Kind() || c.Kind == state.JWTKeys.Kind() || c.Kind == state.Pairings.Kind()
}

// fillBundles publishes the bundles of other trust domains, and the mesh's own JWT keys. mu is held.
func (t *trustSets) fillBundles() {
	all := svid.Bundles{}
	for domain := range state.Federations.All(t.snapshot) {
		all[domain] = federation.Bundle(t.snapshot, domain)
	}
	for _, pairing := range state.Pairings.All(t.snapshot) {
		site := pairing.Value.Site
		if roots, err := site.Bundle(); err == nil { // an unpaired peer has no roots
			all[site.TrustDomain] = svid.Bundle{Roots: roots.Roots(site.TrustDomain)}
		}
	}
	all[t.trustDomain] = svid.Bundle{JWTKeys: jwtsvid.PublicKeys(t.snapshot)}
	t.bundles.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for domain, bundle := range all {
			raw, err := bundle.MarshalJSON()
			if err != nil {
				t.log.Error("failed to encode a trust bundle", slog.String("trust_domain", domain), slog.Any("error", err))
				continue
			}
			revision := t.revision()
			if shown := t.bundles.get(domain); shown != nil && bytes.Equal(shown.json, raw) {
				revision = min(revision, shown.revision) // a restore lowers revisions
			}
			put(domain, raw, revision)
		}
	})
}

// refillRoots publishes the current trust bundle, and reports whether it has changed.
func (t *trustSets) refillRoots() bool {
	bundle := t.currentRoots()
	if bundle.Equal(t.bundle) {
		return false
	}
	t.bundle = bundle
	t.roots.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for _, td := range bundle.TrustDomains() {
			pem, err := json.Marshal(map[string]string{"pem": string(bundle.PEM(td))})
			if err != nil {
				t.log.Error("failed to encode root certificates", slog.String("trust_domain", td), slog.Any("error", err))
				continue
			}
			put(td, pem, t.revision())
		}
	})
	return true
}

// touchCA applies changes to the topic ca. mu is held.
func (t *trustSets) touchCA(changes []state.Change) {
	if slices.ContainsFunc(changes, func(c state.Change) bool {
		if key, ok := state.Leaves.Key(c); ok {
			_, revoked := state.Revocations.Get(t.snapshot, state.LeafKey{Node: key.Node})
			leaf, _ := state.Leaves.Get(t.snapshot, key)
			return revoked || t.snapshot.TakenOver(key.Node, leaf.Value.Joined)
		}
		return c.Kind == state.Trusts.Kind() || c.Kind == state.Revocations.Kind() || c.Kind == state.CADrills.Kind() || c.Kind == state.Pairings.Kind()
	}) {
		t.fillCA()
	}
}

// maxRevoked is the number of keys that fit in one item. An agent closes its stream if an item exceeds 1 MiB.
const maxRevoked = 24_000

// maxRevokedCallerBytes limits the item that names the owners of revoked keys. Without it, Envoy checks every key on every port.
const maxRevokedCallerBytes = 256 << 10

func (t *trustSets) fillCA() {
	items := map[string]any{}
	if step := t.snapshot.CAStep(); step.ID != "" {
		roots := t.currentRoots()
		if trust, ok := state.Trusts.Get(t.snapshot, state.Singleton{}); ok {
			roots, _ = trust.Value.Bundle(t.trustDomain) // without roots, no host can complete the step
		}
		step.Roots = roots.Hash(t.trustDomain)
		items["step"] = step
	}
	revoked := t.snapshot.RevokedKeys()
	if revoked = append(revoked, t.snapshot.RevokedByPeers(maxRevoked-len(revoked))...); len(revoked) > 0 {
		items["revoked"] = revoked
	}
	if callers := t.snapshot.RevokedCallers(); len(callers) > 0 {
		if raw, err := json.Marshal(callers); err == nil && len(raw) <= maxRevokedCallerBytes {
			items["revoked-callers"] = json.RawMessage(raw)
		}
	}
	t.ca.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for key, value := range items {
			raw, err := json.Marshal(value)
			if err != nil {
				t.log.Error("failed to encode a CA item", slog.String("key", key), slog.Any("error", err))
				continue
			}
			put(key, raw, t.revision())
		}
	})
}
