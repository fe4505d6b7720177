package alert

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// maxNodes limits the nodes that are considered on each side of an edge, so that the work doesn't grow with their product.
const maxNodes = 8

// listedNodes is how many nodes an alert lists by name.
const listedNodes = 3

// A link is the network path from one node to another's mesh port. from is empty if the caller's node is unknown.
type link struct{ from, to string }

// network collects the evidence about the paths between nodes.
type network struct {
	blocked map[link]blockage
	delayed []delayedEdge
	// blockedFrom lists the nodes that report that they can't connect to each node.
	blockedFrom map[string][]string
}

type blockage struct {
	certainty certainty
	// failure is how connections fail. It is empty if the only evidence is that calls never arrive.
	failure flow.Failure
	// calls lists the edges whose calls are blocked.
	calls []edgeKey
}

type delayedEdge struct {
	*edge
	streak streak
	far    bool
}

func (n *network) block(l link, b blockage) {
	if known, ok := n.blocked[l]; ok {
		b = blockage{min(known.certainty, b.certainty), cmp.Or(known.failure, b.failure), withEdges(known.calls, b.calls)}
	}

	n.blocked[l] = b
}

// withEdges adds the edges that a list doesn't have yet, until it has maxCalls.
func withEdges(list, more []edgeKey) []edgeKey {
	for _, key := range more {
		if len(list) < maxCalls && !slices.Contains(list, key) {
			list = append(slices.Clip(list), key)
		}
	}

	return list
}

// edgesFrom returns the edges to a service from the callers that run on a node.
func (in *inference) edgesFrom(node string, to catalog.Name) (all []edgeKey) {
	for _, e := range in.graph.find(to).callers {
		if _, runs := slices.BinarySearch(in.nodesOf(e.from), node); runs {
			all = append(all, e.key())
		}
	}

	return all
}

// networkError describes a connection that the network may have broken. It returns "" for any other failure.
func networkError(failure flow.Failure) string {
	switch failure {
	case flow.FailureRefused:
		return "connection refused"
	case flow.FailureTimeout:
		return "i/o timeout"
	case flow.FailureUnreachable:
		return "no route to host, or rejected by a firewall"
	case flow.FailureHandshake:
		return "the TLS handshake timed out"
	default:
		return ""
	}
}

// nodesOf returns the sorted nodes that run a service.
func (in *inference) nodesOf(s *service) []string {
	if s.nodes == nil && s.local {
		for key := range in.state.InstancesOf(s.name) {
			s.nodes = append(s.nodes, key.Node)
		}
		slices.Sort(s.nodes)
		s.nodes = slices.Compact(s.nodes)
	}
	return s.nodes
}

// soleNodeDown returns the condition that the only node of a service is down. A frozen proxy has that effect while its
// instances still pass their health checks. With several nodes, none can explain a stall of the whole service.
func (in *inference) soleNodeDown(s *service) []condition {
	nodes := in.nodesOf(s)
	if len(nodes) != 1 {
		return nil
	}

	return []condition{is(nodeDown, nodes[0])}
}

// failingNodes returns the nodes on which an edge's attempts fail, worst first. If none stands out, it returns all nodes of the destination.
func (in *inference) failingNodes(e *edge) []string {
	attempts := e.attemptsByNode()
	failures := func(node string) uint64 { return attempts[node].Errors + attempts[node].Abandoned }
	nodes := slices.SortedFunc(maps.Keys(attempts), func(a, b string) int { return cmp.Or(cmp.Compare(failures(b), failures(a)), cmp.Compare(a, b)) })
	if len(nodes) == 0 || failures(nodes[0]) == 0 {
		return in.nodesOf(e.to)
	}
	most := failures(nodes[0])
	return slices.DeleteFunc(nodes, func(node string) bool { return 4*failures(node) < most })
}

// unreachable returns the conditions that would keep an edge's calls from reaching the nodes. A blocked link counts only if it starts at
// one of the caller's nodes.
func (in *inference) unreachable(e *edge, nodes []string) (all []condition) {
	for _, node := range nodes[:min(len(nodes), maxNodes)] {
		all = append(all, is(nodeDown, node), condition{linkBlocked, "", node})
		if callers := in.nodesOf(e.from); len(callers) <= maxNodes { // includes links that only another edge's lost calls imply
			for _, from := range callers {
				all = append(all, condition{linkBlocked, from, node})
			}
		} else if i := slices.IndexFunc(in.network.blockedFrom[node], func(from string) bool {
			_, runs := slices.BinarySearch(in.nodesOf(e.from), from)
			return runs
		}); i >= 0 {
			all = append(all, condition{linkBlocked, in.network.blockedFrom[node][i], node})
		}
	}
	return all
}

// lostCalls returns what may keep an edge's calls from arriving. If the destination's proxies are all up, it is the network. Callers
// report that only after a new connection fails, which can take 20 seconds if they have open ones.
func (in *inference) lostCalls(e *edge, r streak) []condition {
	nodes, from := in.failingNodes(e), e.failure.Node
	all := in.unreachable(e, nodes)
	if callers := in.nodesOf(e.from); len(callers) == 1 {
		from = callers[0]
	}
	unsure := func(node string) bool { return !in.survey.complete(node) || in.justConnected(node) }
	// If any call arrives, the others may just be late.
	if len(nodes) == 0 || nodes[0] == from || !e.stalled() || slices.ContainsFunc(in.nodesOf(e.to), unsure) {
		return append(all, is(serviceDown, e.to.key))
	}
	evidence := blockage{certainty: r.certainty(false), calls: []edgeKey{e.key()}}
	if networkError(e.failure.Failure) != "" {
		evidence.failure = e.failure.Failure
	}
	for _, node := range nodes {
		if node != from {
			in.network.block(link{from, node}, evidence)
		}
	}
	return append(all, condition{linkBlocked, from, nodes[0]})
}

// blockedPorts reports each blocked link under the node that has the most of them, so that one firewall rule makes one alert.
func (in *inference) blockedPorts() {
	blocked, count := in.network.blocked, map[string]int{}
	up := func(l link) bool {
		status, _ := state.NodeStatuses.Get(in.state, l.to)
		_, down := status.Value.Down(catalog.Name{})
		return !down && !in.survey.silent(l.to)
	}
	for l := range blocked {
		if up(l) && l.from != "" {
			count[l.from]++
			count[l.to]++
		}
	}
	groups := map[string][]link{}
	for _, l := range slices.SortedFunc(maps.Keys(blocked), func(a, b link) int { return cmp.Or(cmp.Compare(b.from, a.from), cmp.Compare(a.to, b.to)) }) {
		node := l.to
		if _, mutual := blocked[link{l.to, l.from}]; up(l) && (count[l.from] > count[l.to] || mutual && count[l.from] == count[l.to] && l.from < l.to) {
			node = l.from
		}
		groups[node] = append(groups[node], l)
	}
	for _, node := range slices.Sorted(maps.Keys(groups)) {
		in.blockedPort(node, groups[node])
	}
}

func (in *inference) blockedPort(node string, links []link) {
	f := finding{certainty: pending, lingers: recoveryTime, implied: true}
	var from, to []string
	var failure flow.Failure
	for _, l := range links {
		if failure == "" || failure == flow.FailureHandshake { // a closed port takes precedence, because closing it can interrupt a handshake
			failure = cmp.Or(in.network.blocked[l].failure, failure)
		}
		f.certainty = min(f.certainty, in.network.blocked[l].certainty)
		f.calls = withEdges(f.calls, in.network.blocked[l].calls)
		f.explains = append(f.explains, condition{linkBlocked, l.from, l.to}, is(nodeCutOff, l.from))
		f.dueTo = append(f.dueTo, is(nodeDown, l.to))
		if l.to != node {
			to = append(to, l.to)
		} else if l.from != "" {
			from = append(from, l.from)
		}
	}
	status, _ := state.NodeStatuses.Get(in.state, links[0].to)
	port := "the mesh port"
	if _, number, err := net.SplitHostPort(status.Value.Address); err == nil {
		port = "port " + number
	}

	others, detail := "some of its callers", ""
	if names := slices.Compact(slices.Sorted(slices.Values(slices.Concat(from, to)))); len(names) > 1 { // more may follow
		others, detail = "several nodes", "; the other nodes are "+abbrev.List(names, listedNodes)
	} else if len(names) == 1 {
		others = names[0]
	}

	summary := fmt.Sprintf("%s on node %s is unreachable from %s", port, node, others)
	if len(to) > 0 && len(from) > 0 {
		summary = fmt.Sprintf("%s is unreachable between node %s and %s", port, node, others)
	} else if len(to) > 0 {
		summary = fmt.Sprintf("node %s cannot reach %s on %s", node, port, others)
	}

	alert := client.Alert{
		Code: "port_blocked", Severity: client.FactFail, Node: node, Summary: summary, Remedy: "allow TCP connections to " + port + " between these hosts",
	}

	const blockedCause = "the hosts are up, so a firewall or the network is probably blocking the traffic (%s)"

	switch failure {
	case flow.FailureHandshake:
		alert.Code, alert.Remedy = "handshake_timeout", causes.HandshakeAdvice
		alert.Summary = fmt.Sprintf("TLS handshakes time out between node %s and %s", node, others)
		alert.Cause = port + " accepts TCP connections, so the network is probably dropping large packets"

		for _, end := range slices.Concat([]string{node}, from, to) {
			f.dueTo = append(f.dueTo, is(proxyStarved, end))
		}
	case "":
		alert.Cause = fmt.Sprintf(blockedCause, "calls are sent, but never arrive")
		alert.Remedy += "; if the port is open, check whether the path's MTU drops large packets"
	default:
		alert.Cause = fmt.Sprintf(blockedCause, networkError(failure))
	}

	alert.Cause += detail
	f.Alert = identified(alert)
	in.found = append(in.found, f)
}

// slowLinks reports each edge that loses time between the proxies under the node that the most such edges share.
func (in *inference) slowLinks() {
	ends, count := make([][]string, len(in.network.delayed)), map[string]int{}
	for i, e := range in.network.delayed {
		attempts := e.attemptsByNode()
		ends[i] = slices.DeleteFunc(slices.Clone(in.nodesOf(e.to)), func(node string) bool {
			return !e.tcp && (attempts[node] == nil || attempts[node].Latency.Quantile(0.99) < slowMargin)
		})
		if callers := in.nodesOf(e.from); len(callers) <= maxNodes {
			ends[i] = append(ends[i], callers...)
		}
		for _, node := range ends[i] {
			count[node]++
		}
	}
	index := map[string]int{}
	for i, e := range in.network.delayed {
		if len(ends[i]) == 0 {
			continue
		}
		node := slices.MaxFunc(ends[i], func(a, b string) int { return cmp.Compare(count[a], count[b]) })
		if j, ok := index[node]; ok {
			f := &in.found[j]
			f.explains, f.certainty = append(f.explains, e.is(linkSlow)), min(f.certainty, e.streak.certainty(e.far))
			f.calls = append(f.calls, e.key())
			continue
		}
		transit := e.seen.sum(e.streak.lately()).mean() - e.served.sum(e.streak.lately()).mean()
		f := in.newFinding(client.Alert{
			Code: "network_slow", Severity: client.FactWarn, Node: node, Summary: "the network to or from node " + node + " is slow",
			Cause:  fmt.Sprintf("calls spend %s between the proxies", transit.Round(time.Millisecond)),
			Remedy: "check for packet loss and delay, and whether the hosts are short of CPU",
		}, e.streak, e.far, e.is(linkSlow))
		f.dueTo, f.implied = in.unreachable(e.edge, in.failingNodes(e.edge)), true
		f.dueTo = append(f.dueTo, in.starvedProxies(e.from, e.to)...)
		f.calls = []edgeKey{e.key()}
		index[node], in.found = len(in.found), append(in.found, f)
	}
}
