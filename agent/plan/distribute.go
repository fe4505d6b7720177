package plan

import (
	"cmp"
	"maps"
	"reflect"
	"slices"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// ownInputs are the untracked inputs that belong to one section.
type ownInputs struct {
	definitions []catalog.Definition
	places      []Place // parallel to definitions
	uses        []ondemand.Use
	captured    []Captured
}

func (o *ownInputs) equal(other *ownInputs) bool {
	return listdiff.EqualLists(o.definitions, other.definitions) && listdiff.EqualLists(o.places, other.places) &&
		listdiff.EqualLists(o.uses, other.uses) && listdiff.EqualLists(o.captured, other.captured)
}

// reset empties the lists, and keeps their memory.
func (o *ownInputs) reset() {
	o.definitions, o.places, o.uses, o.captured = o.definitions[:0], o.places[:0], o.uses[:0], o.captured[:0]
}

// addressClaim is an address that a listener needs, as a key of builder.bound.
type addressClaim struct {
	address string
	section *section
	// service and listener are empty for a captured listener, which yields to any upstream.
	service  catalog.Name
	listener string
}

// distribute gives each section its share of new untracked inputs, and marks those as stale whose share has changed.
func (inc *Incremental) distribute(local Inputs) {
	common := commonInputs(local)
	commonChanged := !reflect.DeepEqual(common, commonInputs(inc.local))

	inc.local, inc.host.stale = local, true
	inc.collect(local)

	inc.order = slices.DeleteFunc(inc.order, func(s *section) bool {
		defer s.pending.reset()

		if len(s.pending.definitions)+len(s.pending.captured) == 0 {
			inc.replace(&s.config, &proxy.Config{})
			s.graph.sweep() // this round has used nothing
			delete(inc.services, s.name)

			return true
		}

		if commonChanged || !s.pending.equal(&s.own) {
			s.own, s.pending = s.pending, s.own
			s.setInputs(common)
		}

		return false
	})

	inc.assignAddresses()
}

// collect sorts the inputs into the pending inputs of the sections, which it creates as needed.
func (inc *Incremental) collect(local Inputs) {
	gateways := gatewayServices(local)

	sectionOf := func(service catalog.Name) *section {
		if gateways[service] {
			service = catalog.Name{}
		}

		s := inc.services[service]
		if s == nil {
			s = &section{name: service, graph: newGraph(inc.shared)}
			at, _ := slices.BinarySearchFunc(inc.order, service, func(s *section, name catalog.Name) int { return s.name.Compare(name) })
			inc.services[service], inc.order = s, slices.Insert(inc.order, at, s)
		}

		return s
	}

	for i := range local.Definitions {
		d := &local.Definitions[i]
		own := &sectionOf(d.Ref()).pending
		own.definitions, own.places = append(own.definitions, *d), append(own.places, placeOf(local.Places, d))
	}

	for _, c := range local.Captured {
		own := &sectionOf(c.Source).pending
		own.captured = append(own.captured, c)
	}

	for _, u := range local.Uses {
		if !u.Source.IsZero() { // a lookup has no source
			own := &sectionOf(u.Source).pending
			own.uses = append(own.uses, u)
		}
	}
}

func placeOf(places map[string]Place, d *catalog.Definition) Place {
	if len(places) == 0 {
		return Place{}
	}

	return places[source.Key(*d)]
}

// gatewayServices returns the services with an instance that runs an ingress or mesh gateway.
func gatewayServices(local Inputs) map[catalog.Name]bool {
	gateways := map[catalog.Name]bool{}

	for i := range local.Definitions {
		if d := &local.Definitions[i]; d.Gateway != nil || d.MeshGateway != nil || placeOf(local.Places, d).Ingress != nil {
			gateways[d.Ref()] = true
		}
	}

	return gateways
}

// setInputs derives the layout's inputs and the claims from s.own.
func (s *section) setInputs(common Inputs) {
	s.in, s.claims, s.stale = common, nil, true
	s.in.Uses, s.in.Captured = slices.Clone(s.own.uses), slices.Clone(s.own.captured)
	s.in.Places = map[string]Place{}

	for i, d := range s.own.definitions {
		s.in.Definitions = append(s.in.Definitions, d.WithDefaults())
		s.in.Places[source.Key(d)] = s.own.places[i]
	}

	slices.SortFunc(s.in.Definitions, func(a, b catalog.Definition) int {
		return cmp.Or(a.Ref().Compare(b.Ref()), cmp.Compare(a.ID, b.ID))
	})

	for _, d := range s.in.Definitions {
		network := s.in.Places[source.Key(d)].Network
		for _, u := range d.Upstreams {
			s.claims = append(s.claims, addressClaim{boundAt(u, network), s, d.Ref(), ListenerName(d.Ref(), u, network)})
		}
	}

	for _, c := range s.in.Captured {
		for _, l := range c.Listeners() {
			address := l.Address + "@" + l.Network
			s.claims = append(s.claims, addressClaim{address: address}, addressClaim{address: address + "/udp"})
		}
	}
}

// assignAddresses resolves conflicts between sections. An address belongs to the first service that has an upstream there.
func (inc *Incremental) assignAddresses() {
	owners := make(map[string]*addressClaim, len(inc.listeners.list))

	for _, s := range inc.order {
		for i := range s.claims {
			claim := &s.claims[i]
			if owner := owners[claim.address]; claim.listener != "" && (owner == nil || claim.service.Compare(owner.service) < 0) {
				owners[claim.address] = claim
			}
		}
	}

	taken := map[string]string{}

	for _, s := range inc.order {
		clear(taken)

		for i := range s.claims {
			if owner := owners[s.claims[i].address]; owner != nil && owner.section != s {
				taken[owner.address] = owner.listener
			}
		}

		if !maps.Equal(taken, s.taken) {
			s.taken, s.stale = maps.Clone(taken), true
		}
	}
}
