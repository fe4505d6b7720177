package rpc

import (
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/topic"
)

// settleTime is how long an agent that has just started may take to find its services and subscribe to their upstreams.
const settleTime = 10 * time.Second

// maxProxies limits the number of proxies that one node may report.
const maxProxies = 1024

// Proxy is the status of a proxy, as last reported by its node's agent.
type Proxy struct {
	Node string `json:"node"`
	ID   string `json:"id"`
	// Connected reports whether the node's agent is currently connected to the server. If so, Epoch is the epoch of its lease. Earlier
	// reports are retained after a disconnect.
	Connected bool   `json:"connected,omitempty"`
	Epoch     uint64 `json:"epoch,omitempty"`
	// Position is the latest state position that the proxy's current plan reflects.
	Position catalog.Position `json:"position"`
	// Refused is why the proxy rejected the plan at RefusedPosition. It is empty if no plan was rejected.
	Refused         string           `json:"refused,omitempty"`
	RefusedPosition catalog.Position `json:"refused_position,omitzero"`
	// Mismatch explains how the proxy's enforced content is known to differ from the servers'.
	Mismatch string `json:"mismatch,omitempty"`
	// Behind is set if the agent is connected but the proxy has stopped applying changes.
	Behind bool `json:"behind,omitempty"`
	// Closed counts connections closed by denies since the proxy started.
	Closed   uint64    `json:"closed,omitempty"`
	Reported time.Time `json:"reported"`
	// HostChecks is zero unless the agent is connected.
	HostChecks client.HostChecks `json:"host_checks,omitzero"`
}

// Propagation reports how far a change has propagated to the proxies of one service.
type Propagation struct {
	Service catalog.Name
	// Proxies counts the proxies on nodes with an instance of the service. A node whose agent never reported a proxy counts as one proxy
	// that has applied nothing.
	Proxies int
	// Applied counts the proxies that have reached the position, and Refused those that rejected it or a later plan. Offline counts those
	// that haven't reached it and whose agents aren't connected to this server.
	Applied, Refused, Offline int
	// Pending are the nodes with an instance whose proxies haven't all reached the position, except for defunct nodes.
	Pending []string
	// Refusals are the proxies that Refused counts.
	Refusals []Proxy
	// Mismatches are the proxies with a Mismatch. Applied doesn't count them.
	Mismatches []Proxy
	// Rejected are the hosts that still run the service, but get no updates. Each counts as one offline proxy.
	Rejected []RejectedHost
	// Sighted are the nodes that callers use, although they haven't reconnected since a shutdown. Each counts as one offline proxy.
	Sighted []string
	// Uncertain is set while the servers have been running too briefly to know whether there are such hosts.
	Uncertain bool
	// ShutDown are the other nodes that have shut down with a certificate for the service that is still valid. They don't count as proxies.
	ShutDown []string
	// Closed is the total number of connections that these proxies closed. Its increase across a change is the number that the change
	// closed.
	Closed uint64
}

// Done reports whether every proxy of the service has either applied or rejected the position.
func (r Propagation) Done() bool { return r.Applied+r.Refused == r.Proxies }

// fleet tracks the connected agents and the status of their proxies.
type fleet struct {
	mu      sync.Mutex
	nodes   map[string]*member
	changed changes.Signal // also announced when the topics advance
}

type member struct {
	stream  *stream // nil while not connected
	proxies map[string]report
	// resynced is when the node last got a resync.
	resynced time.Time
}

func newFleet() *fleet {
	return &fleet{nodes: make(map[string]*member)}
}

func (f *fleet) member(node string) *member {
	m, ok := f.nodes[node]
	if !ok {
		m = &member{proxies: make(map[string]report)}
		f.nodes[node] = m
	}
	return m
}

// connect makes st the node's stream and returns the one that it replaces.
func (f *fleet) connect(st *stream) (older *stream) {
	f.mu.Lock()
	defer f.mu.Unlock()
	m := f.member(st.caller.node)
	older, m.stream = m.stream, st
	f.changed.Announce()
	return older
}

func (f *fleet) disconnect(st *stream) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m, ok := f.nodes[st.caller.node]; ok && m.stream == st {
		m.stream = nil
		f.changed.Announce()
	}
}

// close ends the node's stream, if there is one.
func (f *fleet) close(node string, reason error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m, ok := f.nodes[node]; ok && m.stream != nil {
		m.stream.end(reason)
	}
}

// closeAll ends all streams.
func (f *fleet) closeAll(reason error) {
	for _, st := range f.streams() {
		st.end(reason)
	}
}

// stream returns the node's stream, or nil if it has none.
func (f *fleet) stream(node string) *stream {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m, ok := f.nodes[node]; ok {
		return m.stream
	}
	return nil
}

func (f *fleet) streams() []*stream {
	f.mu.Lock()
	defer f.mu.Unlock()
	var out []*stream
	for _, m := range f.nodes {
		if m.stream != nil {
			out = append(out, m.stream)
		}
	}
	return out
}

// forget drops a node that no longer exists.
func (f *fleet) forget(node string, reason error) {
	f.close(node, reason)
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.nodes, node)
	f.changed.Announce()
}

// applied records a report. It drops the report and returns false if the node has too many proxies.
func (f *fleet) applied(r report) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	m := f.member(r.proxy.Node)
	if _, known := m.proxies[r.proxy.ID]; !known && len(m.proxies) >= maxProxies {
		return false
	}
	m.proxies[r.proxy.ID] = r
	f.changed.Announce()
	return true
}

// mayResync allows each node one resync per interval, regardless of which stream requests it.
func (f *fleet) mayResync(node string, interval time.Duration) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	m, known := f.nodes[node]
	if !known || time.Since(m.resynced) < interval {
		return false
	}
	m.resynced = time.Now()
	return true
}

// FleetChanged returns a channel that is closed at the next change to Nodes, Proxies or Propagation. Call it before reading them.
func (s *Server) FleetChanged() <-chan struct{} { return s.fleet.changed.Next() }

// Nodes returns the names of the nodes whose agents are connected to this server, in
// order.
func (s *Server) Nodes() []string { return s.fleet.connected() }

func (f *fleet) connected() []string {
	var out []string
	for _, st := range f.streams() {
		out = append(out, st.caller.node)
	}
	slices.Sort(out)
	return out
}

// settling returns the connected nodes whose subscriptions may not yet show which services they call.
func (f *fleet) settling() (nodes []string) {
	for _, st := range f.streams() {
		if !st.subscribed.Load() || time.Since(st.opened) < settleTime {
			nodes = append(nodes, st.caller.node)
		}
	}
	return nodes
}

// Proxies returns this server's view of all proxies, sorted by node and ID.
func (s *Server) Proxies() []Proxy {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	var out []Proxy
	for _, m := range s.fleet.nodes {
		for _, r := range m.proxies {
			p := r.proxy
			if m.stream != nil {
				p.Connected, p.Epoch, p.Behind = true, m.stream.lease.Load().epoch, m.stream.agreement.Stalled()
				p.HostChecks = m.stream.hostChecks()
			}
			out = append(out, p)
		}
	}
	slices.SortFunc(out, compareProxies)
	return out
}

// localPropagation returns the propagation status of the services' nodes that this server knows about.
func (s *Server) localPropagation(req PropagationRequest) map[string]NodePropagation {
	snapshot := s.state.Snapshot()
	through := s.topics.Position()
	var waiting map[string]bool
	if !req.Inbound {
		waiting, req.Position = s.topics.WaitingNodes(req.Position)
	}
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	out := map[string]NodePropagation{}
	for _, service := range req.Services {
		for node := range state.NodesOf(snapshot, service) {
			if m, known := s.fleet.nodes[node]; known {
				n := m.count(req.Position, through)
				if waiting[node] {
					n.Applied = 0
				}
				out[node] = n
			}
		}
	}
	return out
}

// count tallies the proxies of one node. through is the position that the topics have reached. fleet.mu must be held.
func (m *member) count(at, through catalog.Position) NodePropagation {
	var n NodePropagation
	if m.stream != nil {
		n.Epoch = m.stream.lease.Load().epoch
	}
	if len(m.proxies) == 0 {
		n.Proxies = 1
		if m.stream == nil {
			n.Offline = 1
		}
		return n
	}
	for _, r := range m.proxies {
		p, enforced := r.proxy, r.confirmed
		if p.Mismatch != "" {
			n.Mismatches = append(n.Mismatches, p)
		}
		n.Proxies++
		n.Closed += p.Closed
		if n.Reported.Before(p.Reported) {
			n.Reported = p.Reported
		}
		switch {
		case !enforced.IsZero() && (topic.Reached(enforced, at) || m.current(enforced, at, through)):
			n.Applied++
		case p.Refused != "" && topic.Reached(p.RefusedPosition, at):
			n.Refused++
			n.Refusals = append(n.Refusals, p)
		case m.stream == nil:
			n.Offline++
		}
	}
	return n
}

// current reports whether a proxy at position enforced has applied every change relevant to it up to at.
func (m *member) current(enforced, at, through catalog.Position) bool {
	if m.stream == nil || !topic.Reached(through, at) {
		return false
	}
	told, all := m.stream.subscriber.Settled()
	return all && !told.IsZero() && topic.Reached(enforced, told)
}

// Callers returns the sorted services for which a connected agent subscribes to destination as an upstream.
func (s *Server) Callers(destination catalog.Name) []catalog.Name {
	return s.topics.Callers(destination)
}
