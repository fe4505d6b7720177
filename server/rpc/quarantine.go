package rpc

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// When many nodes go silent together, the network or the servers are more likely at fault than the nodes. If there are more than massLoss
// nodes and over half are silent at once, they are quarantined: each stays in use until it comes back, its callers confirm that it is down,
// or an operator releases it. Nodes that said goodbye aren't counted at all.
const massLoss = 5

// probeResults maps each quarantined node that a caller has probed to whether any caller could connect to it.
type probeResults map[string]bool

// localProbes merges the probe results of this server's agents. An agent counts only for the nodes that it is allowed to call.
func (s *Server) localProbes() probeResults {
	snapshot, all := s.state.Snapshot(), probeResults{}
	watchers := map[catalog.Name]map[string]bool{}
	calls := func(caller, node string) bool {
		for key := range snapshot.InstancesOn(node) {
			if watchers[key.Service] == nil {
				watchers[key.Service] = s.topics.Watchers(key.Service)
			}
			if watchers[key.Service][caller] {
				return true
			}
		}
		return false
	}
	for _, st := range s.fleet.streams() {
		report := st.probes.Load()
		if report == nil || time.Since(*st.heard.Load()) > s.config.Lease/2 {
			continue
		}
		for reachable, nodes := range map[bool][]string{true: report.GetReachable(), false: report.GetUnreachable()} {
			// An honest report can't name more nodes than there are.
			for _, node := range nodes[:min(len(nodes), state.Leases.Len(snapshot))] {
				if was, known := all[node]; (!known || reachable && !was) && calls(st.caller.node, node) {
					all[node] = reachable
				}
			}
		}
	}
	return all
}

// judge sorts the leases that this server watches into those to declare lost, those to quarantine, and quarantined ones whose agents have
// resumed their heartbeats.
func (l *leases) judge(ctx context.Context, snapshot *state.Snapshot, now time.Time) (lose, hold, resumed []expiredLease) {
	var over []expiredLease
	for node, rec := range state.Leases.All(snapshot) {
		lease := rec.Value
		quiet, mine := l.silence(node, lease.Server, now)
		switch o := (expiredLease{node, lease.Server, lease.Epoch, lease.Quarantined}); {
		case rec.Err != nil || lease.Lost || !mine:
		case quiet > l.config.Lease && lease.Goodbye:
			lose = append(lose, o)
		case quiet > l.config.Lease:
			over = append(over, o)
		case !lease.Quarantined.IsZero() && lease.Server == l.config.Server && l.heardLately(node, now):
			resumed = append(resumed, o)
		}
	}
	var e evidence
	if len(over) > 0 { // otherwise, avoid building maps of all nodes
		e = l.gather(ctx, snapshot, now)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if e.massLoss() {
		l.majorityAt = now
	}
	for _, o := range over {
		// When a partition heals, the first agents to reconnect end the majority. The others get a lease period to follow, or all of
		// their traffic would move to those few.
		reconnecting := !o.quarantined.IsZero() && now.Sub(l.majorityAt) < l.config.Lease
		// Waiting for one lease period gives every caller time to report that it can still reach the node.
		confirmed := e.down[o.node] && !o.quarantined.IsZero() && now.Sub(o.quarantined) > l.config.Lease
		if (e.massLoss() || reconnecting) && !l.released && !confirmed {
			hold = append(hold, o)
		} else {
			lose = append(lose, o)
		}
	}
	switch {
	case len(hold) > 0 && len(l.held) == 0:
		l.log.ErrorContext(ctx, "more than half of the nodes stopped responding at the same time; quarantining them until they reconnect, "+
			"their callers confirm that they are down, or an operator releases them", slog.Int("silent_here", len(over)), slog.Int("nodes", e.nodes))
	case len(hold) == 0 && len(l.held) > 0:
		l.log.InfoContext(ctx, "no nodes are quarantined anymore; resuming lease expiry")
	}
	l.held, l.released = nil, l.released && len(over) > 0
	for _, o := range hold {
		l.held = append(l.held, o.node)
	}
	return lose, hold, resumed
}

// evidence is what all servers know about a loss of contact.
type evidence struct {
	// nodes counts the nodes that were connected before it, and silent counts those that it affected.
	nodes, silent int
	// down holds the nodes that at least one caller has probed, and that no caller can connect to.
	down map[string]bool
}

func (e evidence) massLoss() bool { return e.nodes > massLoss && 2*e.silent > e.nodes }

// gather collects the evidence from the state and the other servers.
func (l *leases) gather(ctx context.Context, snapshot *state.Snapshot, now time.Time) evidence {
	if state.Leases.Len(snapshot) <= massLoss {
		return evidence{}
	}
	fleet, silent, probes := l.survey(ctx), map[string]bool{}, probeResults{}
	for _, reply := range fleet.Replies {
		for _, node := range reply.Silent {
			silent[node] = true
		}
		for node, reachable := range reply.Probes {
			probes[node] = probes[node] || reachable
		}
	}
	// While callers can still reach a quarantined node, the problem is the connection to the servers. Nodes that were confirmed down then
	// keep counting, so that false reports about some nodes can't end the quarantine of the others.
	var began time.Time
	for node, reachable := range probes {
		if rec, _ := state.Leases.Get(snapshot, node); reachable && !rec.Value.Quarantined.IsZero() && (began.IsZero() || rec.Value.Quarantined.Before(began)) {
			began = rec.Value.Quarantined
		}
	}

	unheard := unheardServers(fleet)
	e := evidence{down: map[string]bool{}}
	for node, rec := range state.Leases.All(snapshot) {
		switch lease := rec.Value; {
		case rec.Err != nil || lease.Goodbye:
		case lease.Lost:
			if l.lostLately(node, now) || !began.IsZero() && lease.Since.After(began) { // part of the same event
				e.nodes, e.silent = e.nodes+1, e.silent+1
			}
		// If a node's server is up but doesn't respond, the node's health is unknown.
		case silent[node] || !lease.Quarantined.IsZero() || slices.Contains(unheard, lease.Server):
			e.nodes, e.silent = e.nodes+1, e.silent+1
		default:
			e.nodes++
		}
	}
	if len(unheard) == 0 { // otherwise, a caller that can connect may be missing
		for node, reachable := range probes {
			e.down[node] = !reachable
		}
	}
	return e
}

// downServers returns the servers that are down, or nil on a follower, which exchanges heartbeats only with the leader.
func (l *leases) downServers() []string {
	if !l.config.leads() {
		return nil
	}

	var down []string
	for _, peer := range l.config.peers() {
		if !l.config.alive(peer.Name) {
			down = append(down, peer.Name)
		}
	}
	return down
}

// unheardServers returns the servers that didn't reply, but may still have agents because the leader hasn't reported them as down.
func unheardServers(fleet Fleet) []string {
	return slices.DeleteFunc(slices.Clone(fleet.Unasked), func(server string) bool {
		return slices.ContainsFunc(fleet.Replies, func(reply FleetReply) bool { return slices.Contains(reply.DownServers, server) })
	})
}

// heardLately reports whether a node has really sent a message in the last half of a lease, as opposed to having had its timer restarted.
func (l *leases) heardLately(node string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return now.Sub(l.heard[node]) < l.config.Lease/2
}

// HeldNodes returns the quarantined nodes among those that this server watches. Their leases have expired, but they aren't declared lost
// because too many expired together. It is empty in normal operation.
func (s *Server) HeldNodes() []string {
	s.leases.mu.Lock()
	defer s.leases.mu.Unlock()
	return slices.Clone(s.leases.held)
}

// ReleaseNodes allows this server's quarantined nodes to be declared lost, after an operator has confirmed that they are down.
func (s *Server) ReleaseNodes() {
	s.leases.mu.Lock()
	defer s.leases.mu.Unlock()
	s.leases.released = true
}
