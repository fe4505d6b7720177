package server

import (
	"context"
	"time"

	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rpc"
)

// membership is who the servers are while the state is in one store: a cluster.Cluster with Raft,
// else a cluster.Roster.
type membership interface {
	api.Cluster
	// Peers returns the other servers. Alive tells the leader whether one of them is there.
	Peers() []rpc.Peer
	Alive(name string) bool
	// Leading reports whether this server leads. Lead looks after the members while it does.
	Leading() bool
	Lead(ctx context.Context) error
	// Age is how old this server's state is at most, Contact for how long the store has been overdue.
	Age() time.Duration
	Contact() time.Duration
}

// servers returns the membership of the store that has the state now.
func (m *member) servers() membership {
	name, _ := m.engine.Current()
	return m.memberships[name]
}

func (m *member) peers() []rpc.Peer      { return m.servers().Peers() }
func (m *member) alive(name string) bool { return m.servers().Alive(name) }
func (m *member) leading() bool          { return m.servers().Leading() }

// A store that the state has left may still answer, so age and contact count from then.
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
