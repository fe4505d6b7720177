package query

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/state"
)

// hasOptedIn reports whether the agent on a query stream has discovery turned on.
func hasOptedIn(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, observation.OptInHeader)) > 0
}

// directReports collects the responses to a flow.Direct query. It is safe for concurrent use.
type directReports struct {
	// hosts is the number of hosts that share the query's memory.
	hosts int

	mu     sync.Mutex
	byNode map[string]discovery.Response
}

// add keeps a node's first report. A node that has moved between servers may also be listed as silent by one of them.
func (r *directReports) add(response discovery.Response) {
	r.mu.Lock()
	defer r.mu.Unlock()

	previous, ok := r.byNode[response.Node]
	if !ok || previous.Unknown == discovery.Silent && response.Unknown != discovery.Silent {
		r.byNode[response.Node] = response
	}
}

func (r *directReports) receive(from *watcher, piece *flow.Answer) {
	response := discovery.Response{Node: from.node, OptedIn: from.optedIn}

	switch {
	case len(piece.Detail) > 0:
		response.Report, response.Unknown = discovery.Decode(piece.Detail, r.hosts)
	case !piece.Done:
		return
	default:
		response.Unknown = discovery.Failed
	}

	r.add(response)
}

func (r *directReports) result() map[string]discovery.Response {
	r.mu.Lock()
	defer r.mu.Unlock()

	return maps.Clone(r.byNode)
}

// Discover fetches the observations of the nodes of all servers, by node. It omits disconnected nodes.
func (s *Querier) Discover(ctx context.Context, q discovery.Query) (map[string]discovery.Response, error) {
	detail, _ := json.Marshal(q) // marshaling strings can't fail
	query, err := json.Marshal(flow.Query{Want: flow.Direct, Detail: new(json.RawMessage(detail)), Owner: fair.OwnerOf(ctx)})
	if err != nil {
		return nil, fmt.Errorf("query the hosts: %w", err)
	}

	snapshot := s.config.State.Snapshot()
	nodes := q.Nodes
	if len(nodes) == 0 {
		nodes = state.Leases.Keys(snapshot)
	}

	byServer := map[string][]string{}
	for _, node := range nodes {
		if lease, ok := state.Leases.Get(snapshot, node); ok && !lease.Value.Lost {
			byServer[lease.Value.Server] = append(byServer[lease.Value.Server], node)
		}
	}

	relayed, cancel := context.WithTimeout(ctx, peerTimeout+probeTime(q)+overtimeFor(len(nodes)))
	defer cancel()

	all := &directReports{byNode: map[string]discovery.Response{}}
	var group sync.WaitGroup
	for _, peer := range s.config.Peers() {
		if len(byServer[peer.Name]) > 0 {
			group.Go(func() { all.askPeer(relayed, peer, query, byServer[peer.Name]) })
		}
	}

	local, err := s.discoverLocal(ctx, q)
	for _, response := range local {
		all.add(response)
	}
	group.Wait()

	return all.result(), err
}

// askPeer adds the responses of another server's nodes. They are silent if that server fails.
func (r *directReports) askPeer(ctx context.Context, peer Peer, query []byte, nodes []string) {
	err := peer.Ask(ctx, query, func(data []byte) error {
		var response discovery.Response
		if err := json.Unmarshal(data, &response); err != nil {
			return fmt.Errorf("cannot decode a response: %w", err)
		}

		r.add(response)
		return nil
	})
	if err == nil && ctx.Err() == nil {
		return
	}

	for _, node := range nodes {
		r.add(discovery.Response{Node: node, Unknown: discovery.Silent})
	}
}

// serveDiscover handles another server's Discover, with one message for each node.
func (s *Querier) serveDiscover(ctx context.Context, query flow.Query, emit func([]byte) error) error {
	var q discovery.Query
	if query.Detail == nil || json.Unmarshal(*query.Detail, &q) != nil {
		return fmt.Errorf("%w: cannot decode the selection of hosts", flow.ErrQuery)
	}

	responses, err := s.discoverLocal(ctx, q)
	if err != nil {
		return err
	}

	for _, response := range responses {
		data, err := json.Marshal(response)
		if err != nil {
			return fmt.Errorf("encode a response: %w", err)
		}
		if err := emit(data); err != nil {
			return err
		}
	}

	return nil
}

func (s *Querier) discoverLocal(ctx context.Context, q discovery.Query) (map[string]discovery.Response, error) {
	selected := s.watchers.selectFor(q)
	if len(selected) == 0 {
		return selected, nil
	}

	nodes := map[string]bool{}
	for node := range selected {
		nodes[node] = true
	}

	query := flow.Query{Want: flow.Direct}
	if q.Test != nil {
		detail, _ := json.Marshal(q.Test) // marshaling strings and addresses can't fail
		query.Detail = new(json.RawMessage(detail))
	}

	pending, err := newPendingQuery(ctx, query)
	if err != nil {
		return nil, err
	}
	pending.direct = &directReports{hosts: len(selected), byNode: selected}

	ctx, release, err := s.watchers.slots.Acquire(ctx)
	if err != nil {
		return nil, tooManyQueries(err)
	}
	defer release()

	id := s.watchers.begin(pending, nodes)
	defer s.watchers.finish(id, pending)

	s.watchers.await(ctx, pending, answerTimeout+probeTime(q), overtimeFor(len(nodes)))

	return pending.direct.result(), preemption(ctx)
}

// probeTime returns how much longer hosts may take because a query has a path test.
func probeTime(q discovery.Query) time.Duration {
	if q.Test == nil || q.Test.Upstream != nil {
		return 0
	}

	return observation.PathTestTimeout
}

// selectFor returns the connected nodes that a query selects, each as silent until it responds.
func (w *watchers) selectFor(q discovery.Query) map[string]discovery.Response {
	w.mu.Lock()
	defer w.mu.Unlock()

	nodes := maps.Keys(w.nodes)
	if len(q.Nodes) > 0 {
		nodes = slices.Values(q.Nodes)
	}

	selected := map[string]discovery.Response{}
	for node := range nodes {
		if one, ok := w.nodes[node]; ok && (one.optedIn || !q.OptedIn) {
			selected[node] = discovery.Response{Node: node, Unknown: discovery.Silent, OptedIn: one.optedIn}
		}
	}

	return selected
}
