package adopt

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// stored is a resource with its decoded spec. The zero value is a resource that doesn't exist.
type stored[T any] struct {
	client.Item
	value T
}

// mesh is a snapshot of the hosts' observations and of the resources that adoption depends on.
type mesh struct {
	client.Discovery
	position  catalog.Position
	adoptions map[catalog.Name]stored[catalog.Adoption]
	nodes     map[string]stored[catalog.Node]
	instances map[catalog.Name][]stored[catalog.Instance]
}

// discoveryAttempts limits how often the hosts are asked for one report.
const discoveryAttempts = 5

// discover returns the hosts' observations, and asks again while a host is silent. The servers wait only briefly, and a slow host is
// busiest right after a step. They don't wait at all for a host that is down.
func discover(ctx context.Context, api *client.Client, service string) (client.Discovery, error) {
	for attempt := 1; ; attempt++ {
		discovery, err := api.Discovery(ctx, service)
		if err != nil || attempt == discoveryAttempts || !slices.ContainsFunc(discovery.Hosts, isSilent) {
			return discovery, err
		}
	}
}

func isSilent(host client.DiscoveryHost) bool { return host.Unknown == "silent" }

func loadMesh(ctx context.Context, api *client.Client) (*mesh, error) {
	discovery, err := discover(ctx, api, "")
	if err != nil {
		return nil, err
	}

	adoptions, position, err := list[catalog.Adoption](ctx, api, client.KindAdoption)
	if err != nil {
		return nil, err
	}

	instances, _, err := list[catalog.Instance](ctx, api, client.KindInstance)
	if err != nil {
		return nil, err
	}

	// A service's owner can change its stage without access to nodes.
	nodes, _, err := list[catalog.Node](ctx, api, client.KindNode)
	if err != nil && client.CodeOf(err) != client.CodePermission {
		return nil, err
	}

	m := &mesh{
		Discovery: discovery,
		position:  position,
		adoptions: map[catalog.Name]stored[catalog.Adoption]{},
		nodes:     map[string]stored[catalog.Node]{},
		instances: map[catalog.Name][]stored[catalog.Instance]{},
	}
	for _, adoption := range adoptions {
		m.adoptions[adoption.value.Ref()] = adoption
	}
	for _, node := range nodes {
		m.nodes[node.value.Name] = node
	}
	for _, instance := range instances {
		service := catalog.Name{Namespace: instance.Ref.Parts[0], Name: instance.Ref.Parts[1]}
		m.instances[service] = append(m.instances[service], instance)
	}

	return m, nil
}

func list[T any](ctx context.Context, api *client.Client, kind client.Kind) ([]stored[T], catalog.Position, error) {
	response, err := api.List(ctx, kind, client.Selection{})
	if err != nil {
		return nil, catalog.Position{}, err
	}

	all := make([]stored[T], len(response.Items))
	for i, item := range response.Items {
		all[i].Item = item
		if err := json.Unmarshal(item.Spec, &all[i].value); err != nil {
			return nil, catalog.Position{}, fmt.Errorf("cannot decode %s %s: %w", kind, item.Name, err)
		}
	}

	return all, response.Position, nil
}

// updated returns the spec with the non-empty fields of value. It keeps the fields that only a newer version knows.
// The clearable fields are removed if they are empty in value.
func (s stored[T]) updated(value T, clearable ...string) (json.RawMessage, error) {
	changes, err := json.Marshal(value)
	if err != nil || s.Spec == nil {
		return changes, err
	}

	var fields map[string]json.RawMessage
	if err := json.Unmarshal(s.Spec, &fields); err != nil {
		return nil, err
	}

	for _, name := range clearable {
		delete(fields, name)
	}

	if err := json.Unmarshal(changes, &fields); err != nil {
		return nil, err
	}

	return json.Marshal(fields)
}

func (m *mesh) stage(service catalog.Name) catalog.Stage { return m.adoptions[service].value.Stage }

// services returns the services that have a stage or could get one, including client-only services.
func (m *mesh) services() []catalog.Name {
	names := slices.Collect(maps.Keys(m.adoptions))
	for _, workload := range m.Workloads {
		if (workload.Proposed || workload.Adoptable) && !workload.Service.IsZero() {
			names = append(names, workload.Service)
		}
	}

	slices.SortFunc(names, catalog.Name.Compare)

	return slices.Compact(names)
}

func (m *mesh) workloadsOf(service catalog.Name) []client.DiscoveredWorkload {
	return filter(m.Workloads, func(w client.DiscoveredWorkload) bool { return w.Service == service })
}

// callsTo returns the direct calls to a service's defined instances. A proposal with the same name is another application.
func (m *mesh) callsTo(service catalog.Name) []client.DirectCall {
	return filter(m.Calls, func(c client.DirectCall) bool { return c.Destination.Service == service && !c.Destination.Proposed })
}

// named reports whether a workload is defined, or its node may run the name that it proposes.
func (m *mesh) named(workload client.DirectEndpoint) bool {
	return !workload.Proposed || m.nodes[workload.Node].value.MayRun(workload.Service)
}

// needsStage reports whether a service has a stage, or ports that one could affect.
func (m *mesh) needsStage(service catalog.Name) bool {
	return m.stage(service) != "" || slices.ContainsFunc(m.workloadsOf(service), func(w client.DiscoveredWorkload) bool {
		return len(w.Ports) > 0 && m.named(w.DirectEndpoint)
	})
}

// unaccepted reports whether root is known not to have accepted any instance of a service.
func (m *mesh) unaccepted(service catalog.Name) bool {
	workloads := m.workloadsOf(service)
	if len(workloads) == 0 {
		return len(m.nodesOf(service)) == 0
	}

	return !slices.ContainsFunc(workloads, func(w client.DiscoveredWorkload) bool { return w.Adoptable }) &&
		!m.stage(service).AtLeast(catalog.StageRouted)
}

// nodesOf returns the nodes that define a service, including those that are down.
func (m *mesh) nodesOf(service catalog.Name) []string {
	var nodes []string

	for _, instance := range m.instances[service] {
		nodes = append(nodes, instance.value.Node)
	}
	for _, workload := range m.workloadsOf(service) {
		if !workload.Proposed {
			nodes = append(nodes, workload.Node)
		}
	}
	for _, address := range m.adoptions[service].value.Addresses {
		if _, ok := m.nodes[address.Node]; ok {
			nodes = append(nodes, address.Node)
		}
	}

	return sortedSet(nodes)
}

// healthy reports whether a service has an instance that passes its health checks, on the given node if that isn't empty.
func (m *mesh) healthy(service catalog.Name, node string) bool {
	return slices.ContainsFunc(m.instances[service], func(instance stored[catalog.Instance]) bool {
		var status client.InstanceStatus
		err := json.Unmarshal(instance.Status, &status)

		return err == nil && status.Health.Usable() && (node == "" || node == instance.value.Node)
	})
}

func (m *mesh) host(node string) client.DiscoveryHost {
	for _, host := range m.Hosts {
		if host.Node == node {
			return host
		}
	}

	return client.DiscoveryHost{Node: node, Unknown: "missing"}
}

func refOf(kind client.Kind, service catalog.Name) client.Ref {
	return client.Ref{Kind: kind, Parts: []string{service.Namespace, service.Name}}
}

// shift returns the stage that is steps after the given one. The empty stage comes before seen.
func shift(stage catalog.Stage, steps int) catalog.Stage {
	stages := append([]catalog.Stage{""}, catalog.Stages()...)
	index := slices.Index(stages, stage) + steps

	return stages[min(max(index, 0), len(stages)-1)]
}

func filter[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(one T) bool { return !keep(one) })
}

func sortedSet(values []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(values)))
}
