package rpc

import (
	"bytes"
	"log/slog"

	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/server/federation"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/state"
)

const topicBundles = "bundles"

func changesBundles(c state.Change) bool {
	return c.Kind == state.Federations.Kind() || c.Kind == state.FetchedBundles.Kind() || c.Kind == state.JWTKeys.Kind() || c.Kind == state.Pairings.Kind()
}

// fillBundles shows the bundles of other trust domains, and the mesh's own JWT keys. mu is held.
func (t *topics) fillBundles() {
	all := svid.Bundles{}
	for domain := range state.Federations.All(t.snapshot) {
		all[domain] = federation.Bundle(t.snapshot, domain)
	}
	for _, pairing := range state.Pairings.All(t.snapshot) {
		site := pairing.Value.Site
		if roots, err := site.Bundle(); err == nil { // one that is not paired has none
			all[site.TrustDomain] = svid.Bundle{Roots: roots.Roots(site.TrustDomain)}
		}
	}
	all[t.trustDomain] = svid.Bundle{JWTKeys: jwtsvid.PublicKeys(t.snapshot)}
	t.bundles.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for domain, bundle := range all {
			raw, err := bundle.MarshalJSON()
			if err != nil {
				t.log.Error("a bundle can't be encoded", slog.String("trust_domain", domain), slog.Any("error", err))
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
