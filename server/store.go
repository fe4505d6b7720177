package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/server/store/migrate"
)

var errStarting = errors.New("the server is starting")

// openStores creates the components that hold the state and connect the servers, without starting them.
func (m *member) openStores(ctx context.Context, api net.Addr) (err error) {
	var stores migrate.Config
	if stores.Start, stores.Known, err = findHome(m.config); err != nil {
		return err
	}
	config := cluster.Config{
		Dir: storeDir(m.config), Name: m.name, Version: m.config.Version, Started: m.begun, SegmentBytes: m.config.LogSegmentBytes,
		ElectionTimeout: m.config.ElectionTimeout.Std(),
		CommitInterval:  m.config.CommitInterval,
		RemoveDeadAfter: func() time.Duration { return m.live.now().Autopilot.RemoveDeadAfter.Std() },
		Agents:          m.countAgents, Broken: m.broken, Ask: m.answerAsk, Handlers: m.peerHandlers(),
	}
	if !m.config.alone() {
		if config.Network, err = m.openNetwork(ctx, api); err != nil {
			return err
		}
	}
	if err = m.compose(config, stores); err != nil && config.Network != nil {
		_ = config.Network.Listener.Close() // never used
	}
	return err
}

// compose creates an engine and a membership for each store, and a single state on top of them.
func (m *member) compose(config cluster.Config, stores migrate.Config) error {
	m.peerAddress, m.memberships = config.Address(), map[string]membership{}
	m.external = map[string]*external.Engine{}
	for kind, s := range m.config.Store.all {
		endpoints, err := s.open(kind)
		if err != nil {
			return err
		}
		e := external.New(external.Config{
			Kind: kind, Endpoints: endpoints, Self: external.Server{Name: m.name, Address: m.peerAddress},
			Seen: positionFileOf(m.config).read(), Carry: state.Carry,
		}, m.log)
		m.external[kind], m.runs = e, append(m.runs, e.Run)
		stores.Stores = append(stores.Stores, migrate.Store{Name: kind, Engine: e})
	}
	newState := func(more ...migrate.Store) *state.State {
		stores.Stores = append(stores.Stores, more...)
		m.engine = migrate.New(stores, m.log)
		m.state = state.New(m.engine, m.log)
		m.runs = append(m.runs, func(ctx context.Context) error { return storeAdvice(m.config, m.engine.Run(ctx)) })
		return m.state
	}
	var others *transport.Peer
	if stores.Start == client.StoreRaft || m.config.BootstrapExpect > 0 || len(m.config.RetryJoin) > 0 {
		c, err := cluster.New(config, func(e store.Engine) *state.State { return newState(migrate.Store{Name: client.StoreRaft, Engine: e}) }, m.log)
		if err != nil {
			return err
		}
		m.cluster, m.memberships[client.StoreRaft], m.runs, others = c, c, append(m.runs, c.Engine.Run, c.Run), c.Peer()
	} else {
		newState()
		var err error
		if others, err = config.Connect(m.name, m.log); err != nil {
			return err
		}
		if others != nil {
			m.runs = append(m.runs, func(ctx context.Context) error {
				return others.Serve(ctx, transport.Local{Ask: config.Ask, Handlers: config.Handlers}, m.alive)
			})
		}
	}
	for kind := range m.config.Store.all {
		r := cluster.NewRoster(kind, m.external[kind], m.state, others, config, m.log)
		m.memberships[kind], m.rosters = r, append(m.rosters, r)
	}
	return nil
}

// openNetwork listens for other servers. The transport.Peer that serves the listener closes it.
func (m *member) openNetwork(ctx context.Context, api net.Addr) (*cluster.Network, error) {
	host, _, err := m.config.advertised(ctx, api)
	if err != nil {
		return nil, err
	}
	listener := m.config.PeerListener
	if listener == nil {
		var lc net.ListenConfig
		if listener, err = lc.Listen(ctx, "tcp", net.JoinHostPort(m.config.Bind, fmt.Sprint(m.config.PeerPort))); err != nil {
			return nil, fmt.Errorf("listen for other servers: %w", err)
		}
	}
	_, port, err := net.SplitHostPort(listener.Addr().String())
	if err != nil {
		_ = listener.Close() // never used
		return nil, fmt.Errorf("listen for other servers: %w", err)
	}
	return &cluster.Network{
		Admission: m.keys.Admission(), Listener: listener, Dialer: m.config.PeerDialer, Advertise: net.JoinHostPort(host, port),
		Expect: m.config.BootstrapExpect, Join: m.config.RetryJoin,
	}, nil
}

// record returns the record that this server announces about itself.
func (m *member) record(address string) state.Server {
	r := state.Server{
		ID: m.name, Address: address, PeerAddress: m.peerAddress,
		Version: m.config.Version, FeatureLevel: catalog.FeatureLevel, NonVoter: m.config.NonVoter, Started: m.begun,
	}
	if m.cluster != nil {
		r.ID = m.cluster.ID
	}
	return r
}

func (m *member) countAgents() int {
	if agents := m.agents.Load(); agents != nil {
		return len(agents.Nodes())
	}
	return 0
}

// broken returns this running server's problems and their remedies. They also appear in the log and metrics, but operators may not notice them
// there in time.
func (m *member) broken() cluster.Problems {
	var out cluster.Problems
	for _, r := range m.rosters {
		r.AddProblems(&out)
	}
	if _, err := m.engine.Lost(); err != nil && len(out.Texts) == 0 {
		out.Add("migration", "it cannot switch to the store that the state was migrated to: %v → check the server log", err)
	}
	m.own.Load().AddProblems(&out)
	takes := m.leading() && m.live.now().Snapshots.schedule().Interval > 0
	if err := m.keeper.Stats().Broken; err != nil && takes {
		out.Add("snapshots", "it cannot take snapshots: %v → check snapshots.dir in its server.hcl", err)
	}
	if err := m.keys.Problem(); err != nil {
		out.Add("cluster-key", "it would fail to restart: %v → fix its cluster_key_file", err)
	}
	if err := m.audit.Stats().Broken; err != nil {
		out.Add("audit-log", "it is rejecting changes because the audit log can't be written: %v → check its disk", err)
	}
	return out
}

// answerAsk implements cluster.Config.Ask.
func (m *member) answerAsk(ctx context.Context, query []byte, emit func([]byte) error) error {
	agents := m.agents.Load()
	if agents == nil {
		return errStarting
	}
	return m.answerPeer(ctx, agents, query, emit)
}

// peerHandlers returns cluster.Config.Handlers. It is called before the components exist, so handlers must look them up on each call.
func (m *member) peerHandlers() transport.Handlers {
	return transport.Handlers{
		meshpb.Peer_AgentStatus_FullMethodName:     m.serveAgentStatus,
		meshpb.Peer_MigrationTarget_FullMethodName: m.serveTarget,
		meshpb.Peer_ReadListing_FullMethodName:     m.serveListing,
		meshpb.Peer_LocalAlerts_FullMethodName:     m.serveLocalAlerts,
		meshpb.Peer_AlertDuty_FullMethodName:       m.serveAlertDuty,
		meshpb.Peer_ReadAudit_FullMethodName: func(ctx context.Context, query []byte) ([]byte, error) {
			return m.audit.Serve(ctx, query)
		},
		meshpb.Peer_RosterStatus_FullMethodName: func(_ context.Context, request []byte) ([]byte, error) {
			return cluster.ServeRosterStatus(m.rosters, request)
		},
		meshpb.Peer_ClusterKeys_FullMethodName: func(context.Context, []byte) ([]byte, error) {
			return m.keys.Report()
		},
		// A server can vote, and be asked by the winner, before it is up.
		meshpb.Peer_AlertHandovers_FullMethodName: func(context.Context, []byte) ([]byte, error) {
			return m.alerts.handovers.Journal.Export(), nil
		},
		meshpb.Peer_PushHandovers_FullMethodName: func(_ context.Context, message []byte) ([]byte, error) {
			return m.receiveRecords(m.alerts.handovers.Journal, message)
		},
		meshpb.Peer_PushIncidents_FullMethodName: func(_ context.Context, message []byte) ([]byte, error) {
			return m.receiveRecords(m.alerts.incidents.Journal, message)
		},
	}
}

func (m *member) serveAgentStatus(ctx context.Context, request []byte) ([]byte, error) {
	agents := m.agents.Load()
	if agents == nil {
		return nil, errStarting
	}

	return agents.ServeFleet(ctx, request)
}
