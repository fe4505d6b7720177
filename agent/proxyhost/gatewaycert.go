package proxyhost

import (
	"context"

	"github.com/meshd/meshd/agent/gatewaycert"
	"github.com/meshd/meshd/catalog"
)

func (m *Manager) keepGatewayCertificates(ctx context.Context) error {
	return gatewaycert.New(gatewaycert.Config{
		Log: m.cfg.Log, Dir: m.cfg.Dir, Folder: m.cfg.GatewaysDir, Proxy: m.cfg.Feed, ProxyID: m.cfg.ID,
		Gateways: m.plannedGateways, Planned: m.Planned, Client: m.cfg.Identity.Client,
	}).Run(ctx)
}

func (m *Manager) plannedGateways() (names []catalog.Name, planned bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, g := range m.state.Config.Gateways {
		if g.Spec.Name == g.Source.Name { // otherwise, it is a job's, and the servers don't know it
			names = append(names, g.Spec.Ref())
		}
	}
	return names, m.state.Config.TrustDomain != ""
}
