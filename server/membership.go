package server

import (
	"context"
	"time"

	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rpc"
)

// membership tracks the cluster's servers for one store: a cluster.Cluster with Raft, and a cluster.Roster otherwise.
type membership interface {
	api.Cluster
	// Peers returns the other servers. Alive reports, on the leader, whether one of them is alive.
	Peers() []rpc.Peer
	Alive(name string) bool
	// Known returns all servers that agents may connect to, including this one.
	Known() []rpc.Member
	// Leading reports whether this server is the leader. Lead maintains the membership while it is.
	Leading() bool
	Lead(ctx context.Context) error
	// Age is an upper bound on the staleness of this server's state. Contact is how long contact with the store has been overdue.
	Age() time.Duration
	Contact() time.Duration
}

// servers returns the membership of the store that currently holds the state.
func (m *member) servers() membership {
	name, _ := m.engine.Current()
	return m.memberships[name]
}

func (m *member) peers() []rpc.Peer      { return m.servers().Peers() }
func (m *member) alive(name string) bool { return m.servers().Alive(name) }
func (m *member) leading() bool          { return m.servers().Leading() }

// raftRole implements api.Config.RaftRole.
func (m *member) raftRole() string {
	switch name, _ := m.engine.Current(); {
	case name != client.StoreRaft:
		return ""
	case m.leading():
		return client.RaftLeader
	default:
		return client.RaftFollower
	}
}

// A store may still respond after the state has left it, so age and contact are measured from that moment.
func (m *member) age() time.Duration     { return max(m.servers().Age(), m.lost()) }
func (m *member) contact() time.Duration { return max(m.servers().Contact(), m.lost()) }

func (m *member) lost() time.Duration {
	since, _ := m.engine.Lost()
	return since
}

// Members implements api.Cluster.
func (m *member) Members(ctx context.Context, ask bool) []client.Member {
	return m.servers().Members(ctx, ask)
}

// Transfer implements api.Cluster.
func (m *member) Transfer(ctx context.Context, name string) (string, error) {
	return m.servers().Transfer(ctx, name)
}

// Remove implements api.Cluster.
func (m *member) Remove(ctx context.Context, name string) (client.Member, error) {
	return m.servers().Remove(ctx, name)
}
