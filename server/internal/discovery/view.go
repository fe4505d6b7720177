package discovery

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// A Reader describes what an API client may read, and what it has asked for.
type Reader struct {
	Node    func(name string) bool
	Service func(name catalog.Name) bool
	// Filter selects a service, or a namespace if its name is "*". The zero value selects everything.
	Filter catalog.Name
}

// sees reports whether the reader may read an endpoint's service or, if it has none, its node.
func (r Reader) sees(endpoint client.DirectEndpoint) bool {
	if isDefined(endpoint) {
		return r.Service(endpoint.Service)
	}
	return endpoint.Node != "" && r.Node(endpoint.Node)
}

// selects never matches a hidden endpoint, because the filter would reveal its name.
func (r Reader) selects(endpoint client.DirectEndpoint) bool {
	return diagnosis.MatchesService(r.Filter, endpoint.Service) && r.sees(endpoint)
}

func (r Reader) redact(endpoint client.DirectEndpoint) client.DirectEndpoint {
	visible := r.sees(endpoint)
	readsNode := endpoint.Node != "" && r.Node(endpoint.Node)
	if visible && readsNode {
		return endpoint
	}

	redacted := client.DirectEndpoint{Captured: endpoint.Captured}
	if visible {
		redacted.Service = endpoint.Service
	}
	if visible || readsNode {
		redacted.Node = endpoint.Node
	}

	return redacted
}

func (r Reader) visibleUsers(workload client.DiscoveredWorkload) (users []client.UnitUser) {
	for _, user := range workload.Users {
		if r.Node(workload.Node) && (user.Service.IsZero() || r.Service(user.Service)) {
			users = append(users, user)
		}
	}

	return users
}

func (r Reader) redactCall(call client.DirectCall) client.DirectCall {
	redacted := call
	redacted.Source = r.redact(call.Source)
	redacted.Destination = r.redact(call.Destination)

	if redacted.Source.Node != call.Source.Node {
		redacted.From = netip.Addr{}
	}
	if redacted.Source.Unit == "" {
		redacted.ReplacedBy = ""
	}
	if !r.sees(call.Destination) {
		redacted.Port = ""
	}

	return redacted
}

// View returns what a reader may see. Hidden callers and hosts remain without their names, so that nothing looks safer than it is.
func (g *Graph) View(reader Reader) client.Discovery {
	view := client.Discovery{Hosts: g.visibleHosts(reader), Workloads: []client.DiscoveredWorkload{}, Calls: []client.DirectCall{}}

	related := map[catalog.Name]bool{}
	for _, call := range g.calls {
		if reader.selects(call.Source) || reader.selects(call.Destination) {
			call = reader.redactCall(call)
			view.Calls = append(view.Calls, call)
			related[call.Source.Service] = true
			related[call.Destination.Service] = true
		}
	}
	slices.SortStableFunc(view.Calls, compareCalls)

	for _, call := range g.ignored {
		if reader.selects(call.Source) || reader.selects(call.Destination) {
			call.DirectCall = reader.redactCall(call.DirectCall)
			view.Ignored = append(view.Ignored, call)
		}
	}
	slices.SortStableFunc(view.Ignored, func(a, b client.IgnoredCall) int { return compareCalls(a.DirectCall, b.DirectCall) })

	for _, call := range g.lost {
		if reader.selects(call.Source) || reader.selects(call.Destination) {
			call.DirectCall = reader.redactCall(call.DirectCall)
			view.Lost = mergeLost(view.Lost, call)
		}
	}

	var workloads []client.DiscoveredWorkload
	for _, h := range g.sortedHosts() {
		workloads = append(workloads, h.workloads...)
	}
	for _, workload := range workloads {
		if reader.selects(workload.DirectEndpoint) || related[workload.Service] && reader.sees(workload.DirectEndpoint) {
			workload.Users = reader.visibleUsers(workload)
			workload.DirectEndpoint = reader.redact(workload.DirectEndpoint)
			view.Workloads = append(view.Workloads, workload)
		}
	}

	view.Coverage = g.coverage(reader, workloads)

	return view
}

// mergeLost adds a call to a sorted list. Redaction can make callers look alike, and readers need one count for each.
func mergeLost(all []client.LostCall, call client.LostCall) []client.LostCall {
	i, found := slices.BinarySearchFunc(all, call, func(a, b client.LostCall) int {
		return cmp.Or(compareCalls(a.DirectCall, b.DirectCall), cmp.Compare(a.Source.Container, b.Source.Container))
	})
	if !found {
		return slices.Insert(all, i, call)
	}

	all[i].Connections += call.Connections
	all[i].Idle = min(all[i].Idle, call.Idle)
	all[i].Blocked = all[i].Blocked || call.Blocked

	return all
}

// connectMode returns the host's observation.ConnectMode, without trusting its text.
func (h *host) connectMode() string {
	switch mode := h.report.Connect; mode {
	case "", observation.ConnectHeld, observation.ConnectUnprivileged:
		return string(mode)
	default:
		return string(observation.ConnectUnavailable)
	}
}

// visibleHosts merges the hidden hosts into one entry for each value of Unknown, with the shortest observation time.
func (g *Graph) visibleHosts(reader Reader) []client.DiscoveryHost {
	hosts := []client.DiscoveryHost{}
	hidden := map[string]catalog.Duration{}

	for _, h := range g.sortedHosts() {
		observed := catalog.Duration(h.report.Observed)
		if reader.Node(h.name) {
			hosts = append(hosts, client.DiscoveryHost{Node: h.name, Observed: observed, Unknown: h.unknown, Connect: h.connectMode()})
			continue
		}

		if shortest, ok := hidden[h.unknown]; !ok || observed < shortest {
			hidden[h.unknown] = observed
		}
	}

	for _, unknown := range slices.Sorted(maps.Keys(hidden)) {
		hosts = append(hosts, client.DiscoveryHost{Observed: hidden[unknown], Unknown: unknown})
	}

	return hosts
}

func compareCalls(a, b client.DirectCall) int {
	return cmp.Or(
		a.To.Compare(b.To),
		a.Source.Service.Compare(b.Source.Service),
		cmp.Compare(a.Source.Node, b.Source.Node),
		cmp.Compare(a.Source.Unit, b.Source.Unit),
		cmp.Compare(a.Source.User, b.Source.User),
		a.From.Compare(b.From),
	)
}
