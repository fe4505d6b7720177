package server

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"

	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/pki"
)

func (m *member) caFactory() provider.Factory {
	return provider.Factory{Config: m.config.CA, TrustDomain: m.config.TrustDomain, Key: m.keys}
}

func (m *member) newLeaf(advertised string) *signer.Leaf {
	return signer.NewLeaf(signer.LeafConfig{
		ID:        spiffe.Server(m.config.TrustDomain, m.name),
		Hosts:     certificateHosts(m.config, m.name, advertised),
		Names:     m.config.Names,
		File:      filepath.Join(m.config.DataDir, "server.leaf"),
		CheckFile: checkPrivate,
	}, m.authority, m.log)
}

// certificateHosts returns the names and addresses at which curl and browsers may reach the server, followed by progressively smaller fallback
// sets, because an organization's CA rarely signs "localhost". The mesh itself needs none of them.
func certificateHosts(config Config, name, advertised string) [][]string {
	all := append([]string{"localhost", "127.0.0.1", "::1", name, advertised, config.Bind}, config.Names...)
	if host, err := os.Hostname(); err == nil {
		all = append(all, host)
	}
	return slices.CompactFunc([][]string{all, append([]string{advertised}, config.Names...), config.Names, nil}, slices.Equal)
}

func (m *member) newPKI(own *signer.Leaf) pki.PKI {
	return pki.PKI{
		Server: m.name, State: m.state, Factory: m.caFactory(), Log: m.log,
		Away: func(server string) bool { return server != m.name && m.leading() && !m.alive(server) },
		Current: func() bool {
			stored, err := pki.Load(m.state.Snapshot())
			return err == nil && own.SignedBy(stored.Signer)
		},
		// Hosts would not trust servers restored from an earlier snapshot.
		Switched: func(ctx context.Context) {
			if err := m.extraSnapshot(ctx); err != nil && ctx.Err() == nil {
				m.log.ErrorContext(ctx, "no snapshot contains the new root certificate: run meshctl snapshot save FILE", slog.Any("error", err))
			}
		},
	}
}
