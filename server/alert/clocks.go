package alert

import (
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

// isServerClock reports whether an alert says that a server's clock differs from the other servers'.
func isServerClock(a client.Alert) bool {
	return a.Server != "" && (a.Code == diagnosis.CodeClock || a.ID == "server_broken/"+a.Server+"/clock")
}

// suspectServerClocks returns a finding for each server whose clock most of its nodes disagree with in the same
// direction. Otherwise, one wrong clock on a server would raise an alert for each of its nodes.
func suspectServerClocks(s *state.Snapshot) (all []finding) {
	connected := map[string]int{}
	disagreeing := map[string]map[catalog.ProblemKind]int{}

	for node, lease := range state.Leases.All(s) {
		if lease.Value.Lost {
			continue
		}

		connected[lease.Value.Server]++

		status, _ := state.NodeStatuses.Get(s, node)
		for _, p := range status.Value.Problems {
			if p.Code != diagnosis.CodeClock || p.Subject != lease.Value.Server {
				continue
			}

			if disagreeing[p.Subject] == nil {
				disagreeing[p.Subject] = map[catalog.ProblemKind]int{}
			}
			disagreeing[p.Subject][p.Kind]++
		}
	}

	for _, server := range slices.Sorted(maps.Keys(disagreeing)) {
		nodes := slices.Max(slices.Collect(maps.Values(disagreeing[server])))
		if nodes < 2 || 2*nodes <= connected[server] {
			continue
		}

		alert := identified(client.Alert{
			Code: diagnosis.CodeClock, Severity: client.FactWarn, Server: server,
			Summary: fmt.Sprintf("server %s: its clock differs from the clocks on most of its nodes", server),
			Cause:   fmt.Sprintf("%d of %d nodes report a difference", nodes, connected[server]),
			Remedy:  "synchronize the server's clock with NTP; if it is already correct, synchronize the nodes' clocks",
		}, "nodes")

		all = append(all, finding{
			Alert:    alert,
			explains: []condition{is(nodeClocksOff, server)},
			dueTo:    []condition{is(serverClockOff, server)},
		})
	}

	return all
}
