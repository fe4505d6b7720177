package server

import (
	"context"
	"encoding/json/v2"
	"path/filepath"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/journal"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/timeline"
)

func (m *member) newTimeline() *timeline.Timeline {
	return timeline.New(filepath.Join(m.config.DataDir, "events.jsonl"), m.log)
}

func (m *member) newFlows(agents *rpc.Server) *flowhistory.Memory {
	return flowhistory.New(flowhistory.Config{
		State: m.state, TrustDomain: m.config.TrustDomain, Recall: agents.Recall, Record: m.timeline.Record,
		Path: filepath.Join(m.config.DataDir, "uses"), Peers: m.peers, Log: m.log,
	})
}

// remember runs the histories that a server keeps outside the state: the event timeline, and when each call was first and last seen.
func (m *member) remember(ctx context.Context) error {
	var group errgroup.Group
	group.Go(func() error { return m.flows.Run(ctx) })
	group.Go(func() error { return m.timeline.Follow(ctx, m.state) })
	group.Go(func() error { return m.timeline.Run(ctx, m.timelinePeers) })
	return group.Wait()
}

// timelinePeers returns the other servers by name. The timeline is replicated through Ask.
func (m *member) timelinePeers() map[string]journal.Peer {
	peers := map[string]journal.Peer{}
	for _, p := range m.peers() {
		peers[p.Name] = p.Ask
	}
	return peers
}

// journalPeers returns a function that lists the other servers for a journal that is replicated through the given RPC.
func (m *member) journalPeers(method string) func() map[string]journal.Peer {
	return func() map[string]journal.Peer {
		peers := map[string]journal.Peer{}
		for _, p := range m.peers() {
			peers[p.Name] = func(ctx context.Context, message []byte, reply func([]byte) error) error {
				session, err := p.Call(ctx, method, message)
				if err != nil {
					return err
				}

				return reply(session)
			}
		}

		return peers
	}
}

// receiveRecords merges another server's message into a journal, once this server is serving.
func (m *member) receiveRecords(into *journal.Journal, message []byte) ([]byte, error) {
	if m.agents.Load() == nil {
		return nil, errStarting
	}

	return into.Receive(message)
}

// answerPeer answers another server's query from this server's history, or forwards it to the hosts.
func (m *member) answerPeer(ctx context.Context, agents *rpc.Server, query []byte, emit func([]byte) error) error {
	var q struct {
		Want string `json:"want"`
	}
	_ = json.Unmarshal(query, &q) // ServeAsk reports malformed queries

	switch q.Want {
	case flowhistory.Want:
		return emit(m.flows.Uses())
	case timeline.Want:
		reply, err := m.timeline.Receive(query)
		if err != nil {
			return err
		}

		return emit(reply)
	default:
		return agents.ServeAsk(ctx, query, emit)
	}
}
