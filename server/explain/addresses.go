package explain

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// maxSharers bounds the instances that a problem names.
const maxSharers = 5

// addressProblems reports conflicts and ambiguity in the addresses that a node lists.
func addressProblems(s *state.Snapshot, node string) (all []catalog.Problem) {
	rec, _ := state.Nodes.Get(s, node)
	addresses := rec.Value.IPs()
	if len(addresses) == 0 {
		return nil
	}
	for _, a := range addresses {
		if p, found := addressProblem(s, node, a); found {
			all = append(all, p)
		}
	}
	return append(all, sharedPorts(s, node)...)
}

func addressProblem(s *state.Snapshot, node string, a netip.Addr) (catalog.Problem, bool) {
	problem := func(kind catalog.ProblemKind, severity catalog.Severity, format string, args ...any) (catalog.Problem, bool) {
		return catalog.Problem{
			Code: catalog.ProblemCapture, Kind: kind, Subject: a.String(), Severity: severity, Text: fmt.Sprintf(format, args...),
		}, true
	}
	if s.IsVirtual(a) {
		return problem("address-virtual", catalog.SeverityError,
			"its address %s is ignored: it is in the virtual address range → remove it from the node's addresses", a)
	}
	for other := range s.NodesListing(a) {
		if other != node {
			return problem("address-shared", catalog.SeverityError,
				"captured calls to its address %s are denied: node %s also lists it → remove it from the addresses of the node that doesn't own it", a, other)
		}
	}
	// Only a warning: any agent can advertise any address.
	advertiser := ""
	for name := range s.NodesAdvertising(a) {
		if name == node {
			return catalog.Problem{}, false
		}
		advertiser = name
	}
	if advertiser == "" {
		return catalog.Problem{}, false
	}
	return problem("address-foreign", catalog.SeverityWarning,
		"its address %s may belong to another machine: node %s advertises it → remove it from the addresses of %s, or fix advertise on %[2]s", a, advertiser, node)
}

// sharedPorts reports the TCP port numbers used by more than one instance on a node.
func sharedPorts(s *state.Snapshot, node string) (all []catalog.Problem) {
	byPort := map[uint16][]catalog.Instance{}
	for key, instance := range s.InstancesOn(node) {
		for _, p := range s.CapturedPorts(key) {
			byPort[p.Port] = append(byPort[p.Port], instance.Value)
		}
	}
	for _, port := range slices.Sorted(maps.Keys(byPort)) {
		sharers := byPort[port]
		if len(sharers) < 2 {
			continue
		}
		slices.SortFunc(sharers, func(a, b catalog.Instance) int { return a.Key().Compare(b.Key()) })
		effect := "captured calls to the node's addresses go to the first one that intentions allow"
		if slices.ContainsFunc(sharers, func(i catalog.Instance) bool { return i.Binding != sharers[0].Binding }) {
			effect = "they are different applications, so captured calls to the node's addresses are denied when the destination is ambiguous"
		}
		all = append(all, catalog.Problem{
			Code: catalog.ProblemCapture, Kind: "port-shared", Subject: fmt.Sprint(port), Severity: catalog.SeverityWarning,
			Text: fmt.Sprintf("%s share port %d: %s → call them by name, or give each its own port", sharerNames(sharers), port, effect),
		})
	}
	return all
}

func sharerNames(sharers []catalog.Instance) string {
	var names []string
	for _, i := range sharers[:min(len(sharers), maxSharers)] {
		name := i.Ref().Short()
		if i.ID != i.Service {
			name += " (" + i.ID + ")"
		}
		names = append(names, name)
	}
	if len(sharers) > maxSharers {
		names = append(names, fmt.Sprintf("%d more", len(sharers)-maxSharers))
	}
	return strings.Join(names[:len(names)-1], ", ") + " and " + names[len(names)-1]
}
