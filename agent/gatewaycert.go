package agent

import (
	"context"

	"github.com/meshd/meshd/agent/gatewaycert"
	"github.com/meshd/meshd/catalog"
)

func (h *host) keepGatewayCertificates(ctx context.Context) error {
	return gatewaycert.New(gatewaycert.Config{
		Log: h.log, Dir: h.dir, Folder: h.cfg.GatewaysDir, Proxy: h.feed, ProxyID: h.cfg.Proxy.ID, Gateways: h.plannedGateways, Client: h.identity.Client,
	}).Run(ctx)
}

func (h *host) plannedGateways() (names []catalog.Name, planned bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, g := range h.planned.config.Gateways {
		names = append(names, g.Spec.Ref())
	}
	return names, h.planned.config.TrustDomain != ""
}
