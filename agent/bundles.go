package agent

import (
	"bytes"
	"log/slog"
	"maps"
	"sync"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/svid"
)

// bundleCache is the topic of bundles, parsed once.
type bundleCache struct {
	mu      sync.Mutex
	raw     map[string][]byte
	own     ca.Bundle
	bundles svid.Bundles
	roots   ca.Bundle
}

// trusted returns what workloads and the proxy believe: the mesh and its federations. The agent
// itself believes only h.roots. The results must not be changed.
func (h *host) trusted() (svid.Bundles, ca.Bundle) {
	c := &h.bundles
	c.mu.Lock()
	defer c.mu.Unlock()
	raw, own, home := maps.Collect(h.view.Snapshot().Items(view.Bundles())), h.roots(), h.trustDomain()
	if maps.EqualFunc(raw, c.raw, bytes.Equal) && own.Equal(c.own) {
		return c.bundles, c.roots
	}
	c.raw, c.own, c.bundles, c.roots = raw, own, svid.Bundles{}, own
	for domain, data := range raw {
		var roots ca.Bundle
		bundle, err := svid.ParseBundle(data)
		if err == nil && domain != home && len(bundle.Roots) > 0 {
			roots, err = ca.NewBundle(domain, bundle.Roots...)
		}
		if err != nil {
			h.log.Error("a trust domain is not trusted, because its bundle can't be read", slog.String("trust_domain", domain), slog.Any("error", err))
			continue
		}
		c.bundles[domain], c.roots = bundle, c.roots.Merge(roots)
	}
	c.bundles[home] = svid.Bundle{Roots: own.Roots(home), JWTKeys: c.bundles[home].JWTKeys}
	return c.bundles, c.roots
}

// proxyRoots returns the roots of the proxy's plan.
func (h *host) proxyRoots() ca.Bundle {
	_, roots := h.trusted()
	return roots
}
