package explain

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// NodeStatus returns a node's status.
func NodeStatus(s *state.Snapshot, node string) client.NodeStatus {
	st := client.NodeStatus{State: "unknown"}
	if rec, ok := state.NodeStatuses.Get(s, node); ok {
		st.NodeStatus = rec.Value
		if !rec.Value.Joined.IsZero() {
			st.State = "left"
		}
	}
	if lease, ok := state.Leases.Get(s, node); ok {
		st.State, st.Since = "connected", lease.Value.Since
		if lease.Value.Lost {
			st.State = "stale"
		}
		st.Problems = slices.Concat(st.Problems, clones(s, node, lease.Value, time.Now()))
	} else {
		st.Problems, st.OldProxies = nil, nil // outdated
	}
	st.Problems = slices.Concat(st.Problems, addressProblems(s, node))
	st.Instances = s.CountInstancesOn(node)
	drain, drained := state.NodeDrains.Get(s, node)
	st.Drain, st.DrainSince = drained, drain.Value.Since
	identity, _ := state.NodeIdentities.Get(s, node)
	st.ForgetAfter, st.Forgotten = identity.Value.Origin.ForgetAfter, s.Forgotten(node)
	st.Implicit = st.ForgetAfter > 0 && state.JoinCreated(s, node) || identity.Value.Allocation != state.Allocation{}
	if st.State != "connected" && !state.NodeRevoked(s, node) {
		if expiry := s.CertificateExpiry(node); expiry.Before(time.Now()) {
			st.CertificateExpired = expiry
		}
	}
	return st
}

// cloneShown is how long a clone is reported after it stops trying to connect.
const cloneShown = 3 * time.Minute

// clones returns a problem for each other host that uses the node's identity.
func clones(s *state.Snapshot, node string, lease catalog.Lease, now time.Time) (all []catalog.Problem) {
	for _, r := range lease.Rivals {
		if now.Sub(r.Seen) < cloneShown {
			all = append(all, catalog.Problem{
				Code: catalog.ProblemClone, Kind: "rejected", Subject: r.Address, Severity: catalog.SeverityError,
				Text: fmt.Sprintf("another host at %s was rejected for using the identity of %s, possibly from a cloned disk: the node belongs to the host at %s → %s",
					cmp.Or(r.Address, "an unknown address"), node, state.HolderOf(s, node).Address(), CloneRemedy(node)),
			})
		}
	}
	return all
}

// CloneRemedy returns the advice for a host that is rejected as a clone. Only the operator knows which machine is the original.
func CloneRemedy(node string) string {
	return "stop the machine that you don't want; then, if you kept the rejected one, " +
		"give it a join token from " + shell.Command("meshctl token join --node %s --replace", node)
}

// ServiceStatus counts a service's instances and lists the problems that hosts report for it.
func ServiceStatus(s *state.Snapshot, service catalog.Name) client.ServiceStatus {
	return NewStatusReader(s).Service(service)
}

// A StatusReader reads the status of many services, and looks up each node only once. It is not safe for concurrent use.
type StatusReader struct {
	snapshot *state.Snapshot
	hosts    map[string]*hostState
	targets  map[traffic.Target]bool // whether each has usable instances
}

// NewStatusReader returns a StatusReader for a snapshot.
func NewStatusReader(s *state.Snapshot) *StatusReader {
	return &StatusReader{snapshot: s, hosts: map[string]*hostState{}, targets: map[traffic.Target]bool{}}
}

// hostState is the part of an instance's status that depends on its node.
type hostState struct {
	stale, quarantined bool
	reported           catalog.NodeStatus
}

func readHost(s *state.Snapshot, node string) hostState {
	if !connected(s, node) {
		return hostState{stale: true}
	}

	lease, _ := state.Leases.Get(s, node)
	status, _ := state.NodeStatuses.Get(s, node)

	return hostState{quarantined: !lease.Value.Quarantined.IsZero(), reported: status.Value}
}

func (r *StatusReader) host(node string) *hostState {
	host := r.hosts[node]
	if host == nil {
		host = new(readHost(r.snapshot, node))
		r.hosts[node] = host
	}

	return host
}

// Service is like ServiceStatus.
func (r *StatusReader) Service(service catalog.Name) client.ServiceStatus {
	s := r.snapshot

	var st client.ServiceStatus
	var troubled []string
	for key := range s.InstancesOf(service) {
		host := r.host(key.Node)
		if len(host.reported.Problems) > 0 {
			troubled = append(troubled, key.Node)
		}

		one := host.instanceStatus(s, key)
		if one.Drain && onlyCalls(s, key) {
			continue
		}
		st.Instances++

		switch serving := availability.StateOf(one); {
		case serving == availability.Serving:
			st.Healthy++
		case serving == availability.Fallback:
			st.Stale++
		case serving == availability.Down && one.Health.Usable(): // the field counts only instances that pass their checks
			st.Down++
		}
	}
	st.Egress = st.Instances == 0 && s.DirectEgress(service) != nil
	for _, ref := range s.PeerServices(service) {
		st.Peers = append(st.Peers, ref.Peer)
	}
	slices.Sort(st.Peers)
	st.Peers = slices.Compact(st.Peers)

	switch {
	case st.Instances == 0 && !st.Egress:
		routed := r.Routed(service)
		st.Routed, st.RoutingProblem = routed.Routed, routed.Problem
	case st.Healthy+st.Stale == 0 && len(st.Peers) > 0:
		if routed := r.Routed(service); routed.Routed && routed.Problem == "" {
			st.Routed, st.FailedOver = !routed.staysLocal, routed.staysLocal
		}
	}
	st.Problems = problemsOn(s, service, troubled)
	sh := shape.Of(s, service)
	st.Implicit, st.Differences = sh.Implicit, differences(sh)
	return st
}

// onlyCalls reports whether an instance has none of its service's ports and so only makes outbound calls, like a one-off command.
func onlyCalls(s *state.Snapshot, key catalog.InstanceKey) bool {
	instance, _ := state.Instances.Get(s, key)
	service, _ := state.Services.Get(s, key.Service)
	return len(instance.Value.Ports) == 0 && len(service.Value.Ports) > 0
}

// InstanceStatus returns an instance's status.
func InstanceStatus(s *state.Snapshot, k catalog.InstanceKey) client.InstanceStatus {
	host := readHost(s, k.Node)

	return host.instanceStatus(s, k)
}

func (h *hostState) instanceStatus(s *state.Snapshot, k catalog.InstanceKey) client.InstanceStatus {
	st := client.InstanceStatus{InstanceStatus: catalog.InstanceStatus{Health: catalog.HealthUnknown}}
	if rec, ok := state.InstanceStatuses.Get(s, k); ok && rec.Err == nil {
		st.InstanceStatus = rec.Value
	}
	if _, _, drained := s.Drained(k); drained {
		st.Drain = true
	}
	down, _ := h.reported.Down(k.Service)
	st.Stale, st.Quarantined, st.Down = h.stale, h.quarantined, down.Text
	return st
}

// Ejected collects the nodes that have ejected an instance, or returns nil if none has. The state knows of no other callers, so Callers
// counts only these nodes.
func Ejected(s *state.Snapshot, k catalog.InstanceKey) *client.Ejected {
	by := map[string]string{}
	for node := range s.TroubledBy(k.Service) {
		for _, p := range reported(s, node).Problems {
			if p.Ejects(k.Service, k.Node, k.ID) {
				by[node] = cmp.Or(p.Reason, "connect-failed")
			}
		}
	}
	if len(by) == 0 {
		return nil
	}
	return &client.Ejected{By: by, Callers: len(by)}
}

// connected reports whether a node holds its lease.
func connected(s *state.Snapshot, node string) bool {
	lease, ok := state.Leases.Get(s, node)
	return ok && lease.Err == nil && !lease.Value.Lost
}

// reported returns the status that a node reports, if it is connected.
func reported(s *state.Snapshot, node string) catalog.NodeStatus {
	if !connected(s, node) {
		return catalog.NodeStatus{}
	}
	rec, _ := state.NodeStatuses.Get(s, node)
	return rec.Value
}

// problemsOf lists a service's problems, most severe first, as reported by the hosts that run it, should run it, or call it.
func problemsOf(s *state.Snapshot, service catalog.Name) []client.HostProblem {
	return problemsOn(s, service, slices.Collect(maps.Keys(state.NodesOf(s, service))))
}

// problemsOn is like problemsOf, given the service's hosts. Those without problems may be omitted.
func problemsOn(s *state.Snapshot, service catalog.Name, hosts []string) (all []client.HostProblem) {
	visited := map[string]bool{}
	add := func(node string) {
		if visited[node] {
			return
		}
		visited[node] = true
		for _, p := range reported(s, node).Problems {
			if p.Concerns(service) {
				all = append(all, client.HostProblem{On: node, Problem: p})
			}
		}
	}
	for _, node := range hosts {
		add(node)
	}
	for node := range s.TroubledBy(service) {
		add(node)
	}
	slices.SortStableFunc(all, func(a, b client.HostProblem) int {
		return cmp.Or(a.Severity.Compare(b.Severity), cmp.Compare(a.On, b.On))
	})
	return all
}
