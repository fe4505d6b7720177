package server

import (
	"context"
	"net"

	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/internal/catalogwatch"
	"github.com/meshd/meshd/server/vip"
)

// part is a concurrent task of a running server. It blocks until ctx is done, and returns nil once its own goroutines have exited. An error
// stops the server.
type part = func(ctx context.Context) error

// parts returns the parts that every server runs once it has a state. The tasks that only the leader runs are in lead.
func (m *member) parts(address string, front *splitter, admin net.Listener, handlers *api.API, discovery *catalogwatch.Service) []part {
	agents := m.agents.Load()

	serveAPI := func(listener net.Listener, adminSocket bool) part {
		return func(ctx context.Context) error {
			return m.serveHTTP(ctx, listener, m.web.before(handlers.Handler(adminSocket)), handlers.EndWatches) //nolint:contextcheck // handlers have the context of their request
		}
	}

	all := []part{
		m.authority.Run,
		m.pki.Run,
		m.own.Load().Run,
		func(ctx context.Context) error {
			return cluster.Announce(ctx, m.state, m.name, m.record(address), m.log)
		},
		m.lead,
		m.alerts.run,
		m.alerts.logins.run,
		func(ctx context.Context) error {
			return vip.Announce(ctx, m.state, m.config.VirtualAddresses, m.config.TrustDomain, agents.AddressesAsked(), m.log)
		},
		m.noteHome,
		func(ctx context.Context) error { return keepMinLevel(ctx, m.state, m.log) },
		func(ctx context.Context) error { return followLevel(ctx, m.config, m.engine, m.state, m.log) },
		m.rescue,
		m.remember,
		agents.Run,
		discovery.Run,
		func(ctx context.Context) error { return m.serveGRPC(ctx, front.grpc, agents, discovery) },
		m.web.run,
		serveAPI(front.http, false),
		serveAPI(admin, true),
		func(ctx context.Context) error {
			m.peering.Serve(ctx, front.meshes)
			return nil
		},
		front.run,
	}
	if len(m.external) > 0 {
		all = append(all, func(ctx context.Context) error { return positionFileOf(m.config).follow(ctx, m.state, m.log) })
	}
	if m.cluster != nil {
		all = append(all, m.cluster.Compare)
	}

	return all
}
