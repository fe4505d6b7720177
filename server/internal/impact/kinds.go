package impact

import (
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// An analyzer handles one changed record, and ignores the records of other kinds. It reports gains and lost protections, and adds
// the calls that may fail to the scope.
type analyzer func(*analysis, state.Change)

// analyzers returns the analyzer of each kind that can affect calls. TestEveryKindIsReviewed lists the others.
func analyzers() map[client.Kind]analyzer {
	return map[client.Kind]analyzer{
		client.KindIntention:     on(state.Intentions, (*analysis).intention),
		client.KindLabel:         on(state.Labels, (*analysis).label),
		client.KindNamespace:     on(state.Namespaces, (*analysis).namespace),
		client.KindJWTProvider:   on(state.JWTProviders, (*analysis).jwtProvider),
		client.KindExport:        on(state.Exports, (*analysis).export),
		client.KindPeer:          on(state.Peers, (*analysis).peer),
		client.KindFederation:    on(state.Federations, (*analysis).federation),
		client.KindService:       on(state.Services, (*analysis).service),
		client.KindServicePolicy: on(state.ServicePolicies, (*analysis).servicePolicy),
		client.KindRoute:         on(state.Routes, reroute),
		client.KindRollout:       all(on(state.Rollouts, reroute), on(state.Shifts, reroute)),
		client.KindEgress:        on(state.Egresses, (*analysis).egress),
		client.KindGateway:       on(state.Gateways, (*analysis).gateway),
		client.KindAdoption:      on(state.Adoptions, (*analysis).adoption),
		client.KindNode:          all(on(state.Nodes, (*analysis).node), on(state.NodeDrains, (*analysis).nodeDrain)),
		client.KindInstance:      all(on(state.Instances, loseInstance), on(state.InstanceDrains, (*analysis).instanceDrain)),
	}
}

// on returns an analyzer for the records of a table. The handler gets nil for a record that doesn't exist before or after the change.
func on[K comparable, V any](table state.Table[K, V], handle func(a *analysis, key K, old, next *V)) analyzer {
	get := func(s *state.Snapshot, key K) *V {
		if record, ok := table.Get(s, key); ok {
			return &record.Value
		}
		return nil
	}

	return func(a *analysis, change state.Change) {
		if key, ok := table.Key(change); ok {
			handle(a, key, get(a.before, key), get(a.after, key))
		}
	}
}

func all(parts ...analyzer) analyzer {
	return func(a *analysis, change state.Change) {
		for _, part := range parts {
			part(a, change)
		}
	}
}

// orZero returns the value of a record, or the zero value if it doesn't exist.
func orZero[V any](record *V) (value V) {
	if record != nil {
		value = *record
	}

	return value
}

// loses reports whether old has an element that next lacks.
func loses[T any](old, next []T) bool {
	return slices.ContainsFunc(old, func(x T) bool {
		return !slices.ContainsFunc(next, func(y T) bool { return reflect.DeepEqual(x, y) })
	})
}

func reroute[V any](a *analysis, service catalog.Name, _, _ *V) { a.scope.reroute(service) }

func (a *analysis) service(name catalog.Name, old, next *catalog.Service) {
	if old != nil && (next == nil || !slices.Equal(old.Ports, next.Ports)) {
		a.scope.reroute(name)
	}
}

func (a *analysis) egress(name string, old, next *catalog.Egress) {
	rule := "an egress rule"

	if a.may(acl.Read, acl.Resource(client.KindEgress), catalog.Name{}) {
		rule = "egress rule " + name

		if next != nil && (old == nil || old.Ref() != next.Ref()) {
			a.gain("", next.Ref().Short(), "lets the callers of %s reach %s", next.Ref().Short(), name)
		}
	}
	if old == nil {
		return
	}

	service := old.Ref()
	a.scope.reroute(service)

	remaining := 0
	for _, record := range state.Egresses.All(a.after) {
		if record.Value.Ref() == service {
			remaining++
		}
	}

	// The traffic history has the service that was called, but not the host or the port.
	was, would := old.WithDefaults(), orZero(next).WithDefaults()

	switch {
	case remaining == 0:
		a.scope.egress[service] = loss{why: "no egress rule would cover its hosts", certain: true}
	case next == nil || next.Ref() != service:
		a.scope.egress[service] = loss{why: rule + " would no longer apply"}
	case loses(was.Ports, would.Ports), loses(was.Addresses, would.Addresses), was.Protocol != would.Protocol:
		a.scope.egress[service] = loss{why: rule + " would cover other ports, addresses or protocols"}
	}
}

// withdrawInstances removes the instances that their nodes may no longer run, as the leader does after the commit.
func (a *analysis) withdrawInstances(changes []state.Change) (removed []state.Change) {
	draft := a.after.Draft(func(tx *state.Tx) {
		for _, change := range changes {
			name, ok := state.Nodes.Key(change)
			if !ok {
				continue
			}

			node, stays := state.Nodes.Get(a.after, name)
			for key := range a.after.InstancesOn(name) {
				if stays && node.Value.MayRun(key.Service) {
					continue
				}

				state.Instances.Delete(tx, key)
				if !explain.InstanceStatus(a.before, key).Stale {
					a.scope.withdrawn[key.Service] = a.scope.withdrawn[key.Service] || stays
					a.scope.destinations[everything] = true // it may call any service
				}
			}
		}
	})

	a.after, removed = draft.Apply()

	return removed
}

func (a *analysis) nodeDrain(node string, _, next *state.Drain) {
	for key := range a.before.InstancesOn(node) {
		if next != nil {
			a.instanceDrain(key, nil, next)
		}
	}
}

func (a *analysis) instanceDrain(key catalog.InstanceKey, _, next *state.Drain) {
	loseInstance(a, key, nil, next)

	if orZero(next).CloseSessionsWithin == 0 {
		return
	}

	a.scope.closing[key.Service] = true
	if instance, _ := state.Instances.Get(a.before, key); instance.Value.MeshGateway != nil {
		a.scope.closingMeshGateway, a.scope.destinations[everything] = true, true
	}
}

// loseInstance handles an instance that may have stopped taking calls.
func loseInstance[V any](a *analysis, key catalog.InstanceKey, _, _ *V) {
	if routable(a.after, key) {
		return
	}

	instance, _ := state.Instances.Get(a.before, key)
	if len(instance.Value.Ports) > 0 {
		a.scope.reroute(key.Service)
	}

	if instance.Value.MeshGateway == nil {
		return
	}

	for other, record := range state.Instances.All(a.after) {
		if record.Value.MeshGateway != nil && routable(a.after, other) {
			return
		}
	}

	a.scope.noMeshGateway, a.scope.destinations[everything] = true, true
}

func routable(s *state.Snapshot, key catalog.InstanceKey) bool {
	_, exists := state.Instances.Get(s, key)

	return exists && availability.StateOf(explain.InstanceStatus(s, key)).Routable()
}
