package dataplane

import "slices"

// unit is a piece of a snapshot that is compiled as a whole: one upstream route, one listener's directory, the inbound routes of one
// local service, or the ingress gateways.
type unit struct {
	id    any                   // a routeID, directoryID, catalog.Name or gatewaysID
	build func(*compiler) error // nil for a service, and for a unit that is being removed
	uses  []*resource
	stale bool // a later snapshot has replaced or removed it
}

type (
	routeID     string // a key of snapshot.upstreams
	directoryID string // a listener's name
	gatewaysID  struct{}
)

// resource is something that units depend on. It is either an input, whose change recompiles its users, or state that lasts as long as
// it has users.
type resource struct {
	key   any
	value any // the state, unless its cluster holds it
	users []*unit
}

// These are the keys of inputs. A spiffe.ID stands for a local service's certificate.
type (
	// clusterInput is a cluster's name. The plan may not have that cluster.
	clusterInput string
	// destinationsInput changes when a cluster keeps its name, but leads to another service.
	destinationsInput struct{}
	// swappedPortsInput is snapshot.swappedPorts.
	swappedPortsInput struct{}
	// everyPlanInput changes with every plan, unless only endpoints have changed.
	everyPlanInput struct{}
)

// planGraph records what each unit of the active snapshot depends on. Plane.mu guards it.
type planGraph struct {
	units     map[any]*unit
	resources map[any]*resource
}

// replace swaps in new versions of some units, and returns the resources that have lost their last user. It forgets a unit that uses
// nothing.
func (g *planGraph) replace(units map[any]*unit) (unused []*resource) {
	released := map[*resource]bool{}

	for id, u := range units {
		if old := g.units[id]; old != nil {
			old.stale = true
			for _, r := range old.uses {
				released[r] = true
			}

			delete(g.units, id)
		}

		if len(u.uses) > 0 {
			g.add(u)
		}
	}

	for r := range released {
		r.users = slices.DeleteFunc(r.users, func(u *unit) bool { return u.stale })
		if len(r.users) == 0 {
			delete(g.resources, r.key)
			unused = append(unused, r)
		}
	}

	return unused
}

func (g *planGraph) add(u *unit) {
	distinct := make([]*resource, 0, len(u.uses))

	for _, r := range u.uses {
		if len(r.users) == 0 || r.users[len(r.users)-1] != u {
			r.users, distinct = append(r.users, u), append(distinct, r)
			g.resources[r.key] = r
		}
	}

	g.units[u.id], u.uses = u, distinct
}

// use records that the unit being compiled depends on a resource.
func (c *compiler) use(key any) *resource {
	r := c.plane.graph.resources[key]
	if r == nil {
		if c.created[key] == nil {
			c.created[key] = &resource{key: key}
		}

		r = c.created[key]
	}

	c.current.uses = append(c.current.uses, r)

	return r
}

// sharedState returns the state with a key, and creates it if no unit uses it yet.
func sharedState[T any](c *compiler, key any, create func() *T) *T {
	r := c.use(key)
	if r.value == nil {
		r.value = create()
	}

	state, _ := r.value.(*T) // each type of key has one type of state

	return state
}

// schedule adds or replaces a unit. If build is nil, it removes it.
func (c *compiler) schedule(id any, build func(*compiler) error) {
	c.dirty[id] = &unit{id: id, build: build}
}

// invalidate recompiles the users of an input, unless they are being replaced or removed anyway.
func (c *compiler) invalidate(input any) {
	r := c.plane.graph.resources[input]
	if r == nil {
		return
	}

	for _, u := range r.users {
		if c.dirty[u.id] == nil {
			c.schedule(u.id, u.build)
		}
	}
}
