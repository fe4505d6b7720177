package alert

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// split adds up the bad attempts at the selected instances or groups, and those at the others.
func split[K comparable](attempts map[K]*flow.Counts, slowFrom time.Duration, selected ...K) (own, others fraction) {
	for key, c := range attempts {
		if slices.Contains(selected, key) {
			own = own.plus(badShare(c, slowFrom))
		} else {
			others = others.plus(badShare(c, slowFrom))
		}
	}

	return own, others
}

// anyBad reports whether any attempt was bad; see badShare. It costs far less than comparing the instances.
func anyBad[K comparable](attempts map[K]*flow.Counts, slowFrom time.Duration) bool {
	_, all := split(attempts, slowFrom)

	return all.bad > 0
}

// outlierNode returns the node that has nearly all of a service's bad attempts while its other nodes are fine, or "".
func (s *service) outlierNode(slowFrom time.Duration) string {
	if !anyBad(s.byNode, slowFrom) {
		return ""
	}

	nodes := map[part]contrast{}
	for node, c := range s.byNode {
		nodes[part{node: node}] = contrast{since: badShare(c, slowFrom)}
	}

	return standout(nodes, func(p part) part { return p }).node
}

// comparableOn returns the number of services that are in use both on a node and elsewhere. Only those can point to the node.
func (g *callGraph) comparableOn(node string) (count int) {
	for _, s := range g.services {
		if here, elsewhere := split(s.byNode, errorsOnly, node); min(here.calls, elsewhere.calls) >= leastCalls {
			count++
		}
	}

	return count
}

// groupByNode puts the root causes of different services under one alert if each is confined to the same node. If most of the node's
// services are fine, that is a coincidence. It modifies the alerts.
func groupByNode(alerts []client.Alert, findings map[string]*finding, graph *callGraph) []client.Alert {
	services, members := map[string][]string{}, map[string][]int{}
	for i, a := range alerts {
		node := findings[cmp.Or(a.CausedBy, a.ID)].node
		members[node] = append(members[node], i)
		if a.CausedBy == "" && node != "" && !slices.Contains(services[node], a.Service) {
			services[node] = append(services[node], a.Service)
		}
	}

	for _, node := range slices.Sorted(maps.Keys(services)) {
		affected := len(services[node])
		if affected < 2 || 2*affected < graph.comparableOn(node) {
			continue
		}

		degraded := identified(client.Alert{
			Code: "node_degraded", Severity: client.FactWarn, Node: node,
			Summary: "several services are failing or slow on node " + node,
			Cause:   fmt.Sprintf("these %d services are fine on other nodes, so the host is the likely cause", affected),
			Remedy:  "check the host's CPU, memory, disk and network",
		})
		for _, i := range members[node] {
			alerts[i].CausedBy, alerts[i].Path = degraded.ID, cmp.Or(alerts[i].Path, alerts[i].Service)
		}
		alerts = append(alerts, degraded)
	}

	return alerts
}
