package rpc

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/internal/enroll"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/topic"
)

// fleetTimeout is how long another server has to report the status of its agents.
const fleetTimeout = time.Second

// Peer is a client for another server.
type Peer struct {
	Name string
	// Call calls a meshpb.Peer method that takes a PeerRequest, by its full name.
	Call func(ctx context.Context, method string, request []byte) (reply []byte, err error)
	// Ask passes each piece of the response to emit, until the response ends, ctx is done, or emit fails.
	Ask func(ctx context.Context, query []byte, emit func(answer []byte) error) error
}

// agentStatus sends an encoded FleetRequest to the other server's ServeFleet.
func (p Peer) agentStatus(ctx context.Context, request []byte) ([]byte, error) {
	return p.Call(ctx, meshpb.Peer_AgentStatus_FullMethodName, request)
}

// FleetRequest asks a server for the status of its agents.
type FleetRequest struct {
	// Propagation asks how far a change has propagated to the services' proxies.
	Propagation *PropagationRequest `json:"rollout,omitempty"`
	// Callers asks for the services that call one of these.
	Callers []catalog.Name `json:"callers,omitempty"`
	// Proxies asks for all proxies, Held for the quarantined nodes, and Silent for the nodes that may soon be declared lost.
	Proxies bool `json:"proxies,omitempty"`
	Held    bool `json:"held,omitempty"`
	Silent  bool `json:"silent,omitempty"`
	// Probes asks which quarantined nodes the server's agents can connect to.
	Probes bool `json:"probes,omitempty"`
	// Release allows the quarantined nodes to be declared lost. The reply to Held reflects the state before the release.
	Release bool `json:"release,omitempty"`
	// UnknownUpstreams asks for the upstreams that are not in the catalog.
	UnknownUpstreams bool `json:"unknown_upstreams,omitempty"`
	// Census asks for the number of callers of all services.
	Census bool `json:"census,omitempty"`
	// Shares reports a node's rate limit usage, and asks for its next shares.
	Shares *ShareRequest `json:"shares,omitempty"`
	// Rejected asks for the rejected hosts. With Propagation, it asks for those that run the services.
	Rejected bool `json:"rejected,omitempty"`
	// StoreContact asks whether the server lacks a quorum or its external store.
	StoreContact bool `json:"store_contact,omitempty"`
	// Liveness asks whether one agent is alive.
	Liveness *LivenessRequest `json:"sign,omitempty"`
}

// PropagationRequest is part of a FleetRequest.
type PropagationRequest struct {
	Position catalog.Position `json:"position"`
	Services []catalog.Name   `json:"services"`
	// Inbound asks only about what the proxies accept, so routes that are held back don't count.
	Inbound bool `json:"inbound,omitempty"`
}

// FleetReply is one server's response to a FleetRequest.
type FleetReply struct {
	Server string `json:"server"`
	// Propagation covers the nodes that run the services and that the server knows about.
	Propagation map[string]NodePropagation `json:"rollout,omitempty"`
	Callers     []catalog.Name             `json:"callers,omitempty"`
	Proxies     []Proxy                    `json:"proxies,omitempty"`
	Held        []string                   `json:"held,omitempty"`
	Silent      []string                   `json:"silent,omitempty"`
	Probes      probeResults               `json:"probes,omitempty"`
	Census      topic.Census               `json:"census,omitempty"`
	Shares      *ratelimit.Grant           `json:"shares,omitempty"`
	Liveness    liveness                   `json:"sign,omitempty"`
	// Location identifies the machine of an agent that is alive; see locationOf.
	Location string         `json:"location,omitempty"`
	Rejected []RejectedHost `json:"rejected,omitempty"`
	// TooOld and RefusedJoins accompany Rejected, except in a reply about propagation. TooOld is separate because 0.7.0 would report
	// those hosts as deleted, so the next release can merge the two.
	TooOld       []RejectedHost   `json:"too_old,omitempty"`
	RefusedJoins []enroll.Refusal `json:"refused_joins,omitempty"`
	// Starting means that Rejected may be incomplete, because the server has just started.
	Starting bool `json:"starting,omitempty"`
	// Sighted lists, by service, the shut-down nodes that the server's agents use. Recovering means that it may be incomplete, because the
	// server has just started or regained a quorum.
	Sighted    map[catalog.Name][]string `json:"sighted,omitempty"`
	Recovering bool                      `json:"recovering,omitempty"`
	// UnknownUpstreams is keyed by caller.
	UnknownUpstreams map[catalog.Name][]catalog.Name `json:"unknown_upstreams,omitempty"`
	// LacksStore responds to StoreContact: neither the server nor any that it can reach has the store.
	LacksStore bool `json:"lacks_store,omitempty"`
	// SeesStore replaces LacksStore if the server lacks the store, but can reach one that may have it.
	SeesStore bool `json:"sees_store,omitempty"`
	// DownServers lists the servers that have stopped responding to the leader. Only the leader sends it, along with Silent.
	DownServers []string `json:"down_servers,omitempty"`
}

// NodePropagation is one server's view of how far a change has propagated to a node's proxies.
type NodePropagation struct {
	// Epoch is the epoch of the node's lease if its agent is connected to the server, and 0 otherwise. Reported is when a proxy last
	// reported.
	Epoch    uint64    `json:"epoch,omitempty"`
	Reported time.Time `json:"reported,omitzero"`
	// The counts have the same meaning as in Propagation.
	Proxies    int     `json:"proxies"`
	Applied    int     `json:"applied,omitempty"`
	Refused    int     `json:"refused,omitempty"`
	Offline    int     `json:"offline,omitempty"`
	Closed     uint64  `json:"closed,omitempty"`
	Refusals   []Proxy `json:"refusals,omitempty"`
	Mismatches []Proxy `json:"mismatches,omitempty"`
}

// better reports whether n is a more current view of the node than o: it has the newer lease or, failing that, the later report.
func (n NodePropagation) better(o NodePropagation) bool {
	return cmp.Or(cmp.Compare(n.Epoch, o.Epoch), n.Reported.Compare(o.Reported)) > 0
}

// Fleet is the status of all agents, merged from every server.
type Fleet struct {
	// Replies are the replies received, starting with this server's.
	Replies []FleetReply
	// Unasked lists, in order, the servers that hold agents' leases but didn't reply. If there are any, the results may be incomplete.
	Unasked []string
}

// localFleet returns this server's reply to req.
func (s *Server) localFleet(req FleetRequest) FleetReply {
	out := FleetReply{Server: s.config.Server}
	if req.Propagation != nil {
		out.Propagation = s.localPropagation(*req.Propagation)
	}
	if req.Rejected && req.Propagation != nil {
		out.Rejected = s.rejected.running(req.Propagation.Services)
		out.Starting = time.Since(s.started) < s.config.Lease
		out.Sighted = s.sightings.nodes(req.Propagation.Services)
		out.Recovering = s.auth.isolated.Load() || time.Since(s.sightings.servingSince(s.started)) < s.config.Lease
	} else if req.Rejected {
		out.Rejected, out.TooOld = s.rejected.retrying()
		out.RefusedJoins = s.joiner.Refusals.Recent()
	}
	for _, destination := range req.Callers {
		out.Callers = append(out.Callers, s.Callers(destination)...)
	}
	if req.Shares != nil {
		out.Shares = s.shares.grantShares(req.Shares)
	}
	if req.UnknownUpstreams {
		out.UnknownUpstreams = s.topics.UnknownUpstreams()
	}
	if req.Census {
		out.Census = s.topics.LocalCensus()
	}
	if req.Proxies {
		out.Proxies = s.Proxies()
	}
	if req.Held {
		out.Held = s.HeldNodes()
	}
	if req.Release {
		s.ReleaseNodes()
	}
	if req.Silent {
		out.Silent = s.leases.silent()
		out.DownServers = s.leases.downServers()
	}
	if req.StoreContact {
		out.LacksStore, out.SeesStore = s.storeContact()
	}
	if req.Probes {
		out.Probes = s.localProbes()
	}
	return out
}

// ServeFleet handles the AgentStatus RPC.
func (s *Server) ServeFleet(ctx context.Context, request []byte) ([]byte, error) {
	var req FleetRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, fmt.Errorf("decode the fleet request from another server: %w", err)
	}
	if req.Rejected && req.Propagation != nil {
		s.awaitPosition(ctx, req.Propagation.Position)
	}
	answer := s.localFleet(req)
	if req.Liveness != nil {
		answer.Liveness, answer.Location = s.guard.awaitLiveness(ctx, *req.Liveness)
	}
	reply, err := json.Marshal(answer)
	if err != nil {
		return nil, fmt.Errorf("encode the fleet status: %w", err)
	}
	return reply, nil
}

// AskFleet queries all servers, including this one. It takes at most a second.
func (s *Server) AskFleet(ctx context.Context, req FleetRequest) Fleet {
	out := Fleet{}
	if peers := s.config.peers(); len(peers) > 0 {
		out = s.askPeers(ctx, peers, req)
	}
	out.Replies = slices.Insert(out.Replies, 0, s.localFleet(req))
	return out
}

// askPeers queries the other servers concurrently.
func (s *Server) askPeers(ctx context.Context, peers []Peer, req FleetRequest) Fleet {
	ctx, cancel := context.WithTimeout(ctx, fleetTimeout)
	defer cancel()
	request, err := json.Marshal(req)
	replies := make([]*FleetReply, len(peers))
	var group sync.WaitGroup
	for i, p := range peers {
		if err != nil {
			break // there is no request to send
		}
		group.Go(func() {
			raw, err := p.agentStatus(ctx, request)
			var reply FleetReply
			if err == nil && json.Unmarshal(raw, &reply) == nil {
				reply.Server = p.Name
				replies[i] = &reply
			}
		})
	}
	group.Wait()
	var out Fleet
	busy := state.Leaseholders(s.state.Snapshot())
	for i, p := range peers {
		if replies[i] != nil {
			out.Replies = append(out.Replies, *replies[i])
		} else if busy[p.Name] {
			out.Unasked = append(out.Unasked, p.Name)
		}
	}
	slices.Sort(out.Unasked)
	return out
}

// Callers returns the sorted callers of the requested services.
func (f Fleet) Callers() []catalog.Name {
	return merge(f, func(r FleetReply) []catalog.Name { return r.Callers }, catalog.Name.Compare)
}

// UnknownUpstreams returns, by caller, the sorted upstreams that are not in the catalog.
func (f Fleet) UnknownUpstreams() map[catalog.Name][]catalog.Name {
	all := map[catalog.Name][]catalog.Name{}
	for _, reply := range f.Replies {
		for caller := range reply.UnknownUpstreams {
			all[caller] = merge(f, func(r FleetReply) []catalog.Name { return r.UnknownUpstreams[caller] }, catalog.Name.Compare)
		}
	}

	return all
}

// Held returns the sorted nodes that any server has quarantined.
func (f Fleet) Held() []string {
	return merge(f, func(r FleetReply) []string { return r.Held }, cmp.Compare)
}

// RefusedJoins returns the hosts that any server has refused to admit, by the accessor of their token. The earliest host is first.
func (f Fleet) RefusedJoins() map[string][]enroll.Refusal {
	all := merge(f, func(r FleetReply) []enroll.Refusal { return r.RefusedJoins }, func(a, b enroll.Refusal) int {
		return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Name, b.Name))
	})

	byToken := map[string][]enroll.Refusal{}

	for _, host := range all {
		listed := slices.ContainsFunc(byToken[host.Token], func(other enroll.Refusal) bool { return other.Name == host.Name })
		if !listed {
			byToken[host.Token] = append(byToken[host.Token], host)
		}
	}

	return byToken
}

// merge returns the sorted, deduplicated union of the servers' lists.
func merge[T comparable](f Fleet, list func(FleetReply) []T, compare func(a, b T) int) []T {
	var all []T
	for _, r := range f.Replies {
		all = append(all, list(r)...)
	}
	slices.SortFunc(all, compare)
	return slices.Compact(all)
}

// Proxies returns each proxy's status, sorted by node and ID. It prefers the report of the server that the agent is connected to, and
// otherwise uses the newest.
func (f Fleet) Proxies() []Proxy {
	type id struct{ node, proxy string }
	best := map[id]Proxy{}
	for _, r := range f.Replies {
		for _, p := range r.Proxies {
			key := id{p.Node, p.ID}
			if b, known := best[key]; !known || cmp.Or(cmp.Compare(p.Epoch, b.Epoch), p.Reported.Compare(b.Reported)) > 0 {
				best[key] = p
			}
		}
	}
	return slices.SortedFunc(maps.Values(best), compareProxies)
}

// Propagation counts the proxies of each service. nodesOf returns the nodes that run a service. A node that no server knows about counts as
// one offline proxy.
func (f Fleet) Propagation(services []catalog.Name, nodesOf func(catalog.Name) []string) []Propagation {
	best := map[string]NodePropagation{}
	for _, reply := range f.Replies {
		for node, n := range reply.Propagation {
			if b, known := best[node]; !known || n.better(b) {
				best[node] = n
			}
		}
	}
	out := make([]Propagation, 0, len(services))
	for _, service := range services {
		r := Propagation{Service: service}
		for _, node := range nodesOf(service) {
			n, known := best[node]
			if !known {
				n = NodePropagation{Proxies: 1, Offline: 1}
			}
			if n.Applied < n.Proxies {
				r.Pending = append(r.Pending, node)
			}
			r.Proxies += n.Proxies
			r.Applied += n.Applied
			r.Refused += n.Refused
			r.Offline += n.Offline
			r.Closed += n.Closed
			r.Refusals = append(r.Refusals, n.Refusals...)
			r.Mismatches = append(r.Mismatches, n.Mismatches...)
		}
		slices.SortFunc(r.Refusals, compareProxies)
		slices.SortFunc(r.Mismatches, compareProxies)
		out = append(out, r)
	}
	return out
}

func compareProxies(a, b Proxy) int {
	return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.ID, b.ID))
}

// Propagation counts, for each service, how many of its proxies enforce the servers' content at a position or later. For an intention, pass
// both its destination and its source; FleetRequest.Callers finds the sources that a wildcard matches. It also returns the unreachable
// servers. If there are any, propagation isn't done, because the status of their agents' proxies is unknown.
//
// A proxy also counts as having reached the position if its agent was sent everything up to that position and the proxy has applied the
// latest of it. Most changes don't affect most nodes, and unaffected nodes are sent nothing.
func (s *Server) Propagation(ctx context.Context, at catalog.Position, services []catalog.Name) (all []Propagation, unasked []string) {
	s.awaitPosition(ctx, at)
	return s.askPropagation(ctx, PropagationRequest{Position: at, Services: services})
}

func (s *Server) askPropagation(ctx context.Context, req PropagationRequest) (all []Propagation, unasked []string) {
	f := s.AskFleet(ctx, FleetRequest{Propagation: &req, Rejected: !req.Inbound})
	snapshot := s.state.Snapshot()
	all = f.Propagation(req.Services, func(service catalog.Name) []string { return slices.Sorted(maps.Keys(state.NodesOf(snapshot, service))) })
	for i := range all {
		all[i].Pending = slices.DeleteFunc(all[i].Pending, func(node string) bool { return snapshot.Defunct(node, time.Now()) })
	}
	s.countRejected(all, f)
	countSighted(all, f, snapshot, s.sightings.servingSince(s.started))
	return all, f.Unasked
}

// AllCaughtUp reports whether the connected proxies of all services have applied or rejected a position.
func (s *Server) AllCaughtUp(ctx context.Context, at catalog.Position) bool {
	var services []catalog.Name
	for name := range state.Services.All(s.state.Snapshot()) {
		services = append(services, name)
	}

	return s.caughtUp(ctx, at, services)
}

// caughtUp reports whether all connected proxies of the services enforce a position on inbound traffic.
func (s *Server) caughtUp(ctx context.Context, at catalog.Position, services []catalog.Name) bool {
	all, unasked := s.askPropagation(ctx, PropagationRequest{Position: at, Services: services, Inbound: true})
	return len(unasked) == 0 && !slices.ContainsFunc(all, func(r Propagation) bool { return r.Applied+r.Refused+r.Offline < r.Proxies })
}
