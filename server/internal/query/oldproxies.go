package query

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/hostcommand"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// oldProxyReports collects the responses to a command. It is safe for concurrent use.
type oldProxyReports struct {
	mu     sync.Mutex
	byNode map[string]client.HostProxies
}

func newOldProxyReports() *oldProxyReports {
	return &oldProxyReports{byNode: map[string]client.HostProxies{}}
}

func (r *oldProxyReports) add(host client.HostProxies) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.byNode[host.Node] = host
}

func (r *oldProxyReports) receive(node string, piece *flow.Answer) {
	host := client.HostProxies{Node: node}

	switch {
	case !piece.Done:
		return
	case piece.Error == "" && json.Unmarshal(piece.Detail, &host.Processes) == nil:
		host.Processes = catalog.TrimOldProxies(host.Processes)
	default:
		host.Failure, host.Error = client.HostFailed, "its agent failed: "+short(piece.Error)
	}

	r.add(host)
}

func (r *oldProxyReports) result() map[string]client.HostProxies {
	r.mu.Lock()
	defer r.mu.Unlock()

	return maps.Clone(r.byNode)
}

// OldProxies asks nodes on all servers for their old proxy processes. Unless closeWithin is zero, the processes also close their
// sessions within that time. The result omits the nodes that didn't respond.
func (s *Querier) OldProxies(ctx context.Context, nodes []string, closeWithin time.Duration) (map[string]client.HostProxies, error) {
	command := hostcommand.Command{Action: hostcommand.ListOldProxies}
	if closeWithin > 0 {
		command = hostcommand.Command{Action: hostcommand.CloseOldProxies, Within: catalog.Duration(closeWithin)}
	}

	snapshot := s.config.State.Snapshot()

	byServer := map[string][]string{}
	for _, node := range nodes {
		if lease, ok := state.Leases.Get(snapshot, node); ok && !lease.Value.Lost {
			byServer[lease.Value.Server] = append(byServer[lease.Value.Server], node)
		}
	}

	relayed, cancel := context.WithTimeout(ctx, peerTimeout+overtimeFor(len(nodes)))
	defer cancel()

	all := newOldProxyReports()
	var group sync.WaitGroup
	for _, peer := range s.config.Peers() {
		if theirs := byServer[peer.Name]; len(theirs) > 0 {
			group.Go(func() { all.askPeer(relayed, peer, command, theirs) })
		}
	}

	local := command
	local.Nodes = byServer[s.config.Server]

	err := s.askOldProxies(ctx, local, all)
	group.Wait()

	return all.result(), err
}

// askPeer adds the responses of another server's nodes. It adds none if that server fails.
func (r *oldProxyReports) askPeer(ctx context.Context, peer Peer, command hostcommand.Command, nodes []string) {
	command.Nodes = nodes
	message := hostcommand.Encode(command, fair.OwnerOf(ctx))

	_ = peer.Ask(ctx, message, func(data []byte) error { // the caller reports the missing nodes
		var host client.HostProxies
		if err := json.Unmarshal(data, &host); err != nil {
			return fmt.Errorf("cannot decode a response: %w", err)
		}

		r.add(host)

		return nil
	})
}

// serveOldProxies handles another server's OldProxies, with one message for each node.
func (s *Querier) serveOldProxies(ctx context.Context, command hostcommand.Command, emit func([]byte) error) error {
	reports := newOldProxyReports()
	if err := s.askOldProxies(ctx, command, reports); err != nil {
		return err
	}

	for _, host := range reports.result() {
		data, err := json.Marshal(host)
		if err != nil {
			return fmt.Errorf("encode a response: %w", err)
		}
		if err := emit(data); err != nil {
			return err
		}
	}

	return nil
}

// askOldProxies sends a command to its nodes that are connected to this server.
func (s *Querier) askOldProxies(ctx context.Context, command hostcommand.Command, into *oldProxyReports) error {
	if len(command.Nodes) == 0 {
		return nil
	}

	nodes := map[string]bool{}
	for _, node := range command.Nodes {
		nodes[node] = true
	}
	command.Nodes = nil

	pending := newPendingMessage(flow.Query{}, &flow.Filter{}, hostcommand.Encode(command, fair.OwnerOf(ctx)))
	pending.oldProxies = into

	ctx, release, err := s.watchers.slots.Acquire(ctx)
	if err != nil {
		return tooManyQueries(err)
	}
	defer release()

	id := s.watchers.begin(pending, nodes)
	defer s.watchers.finish(id, pending)

	s.watchers.await(ctx, pending, answerTimeout, overtimeFor(len(nodes)))

	return preemption(ctx)
}
