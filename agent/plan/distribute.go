package plan

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strings"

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

// distribute gives the sections their share of new untracked inputs, and marks those as stale whose share has changed.
func (inc *Incremental) distribute(local Inputs) {
	before, common := inc.local, commonInputs(local)
	commonChanged := !reflect.DeepEqual(common, commonInputs(before))

	inc.local = local
	inc.host.stale = inc.host.stale || !reflect.DeepEqual(hostInputs(local), hostInputs(before))

	touched := touchedServices(before, local)
	if commonChanged {
		maps.Copy(touched, touchedServices(Inputs{}, local))
	}

	inc.updateGateways(touched)

	shares, contenders := inc.collect(touched), map[*section]bool{}

	for name := range touched {
		own := shares[name]
		if own == nil || len(own.definitions)+len(own.captured) == 0 {
			inc.removeSection(name, contenders)
			continue
		}

		if s := inc.sectionOf(name); commonChanged || !own.equal(&s.own) {
			inc.addresses.release(s, contenders)
			s.own = *own
			s.setInputs(common)
			inc.addresses.claim(s, contenders)
		}
	}

	for s := range contenders {
		if taken := inc.addresses.takenFrom(s); !maps.Equal(taken, s.taken) {
			s.taken, s.stale = taken, true
		}
	}
}

// touchedServices returns the services whose ownInputs may differ between two inputs.
func touchedServices(before, after Inputs) map[catalog.Name]bool {
	touched := map[catalog.Name]bool{}

	for old, d := range listdiff.Sorted(before.Definitions, after.Definitions, source.CompareDefinitions) {
		touched[cmp.Or(d, old).Ref()] = true
	}

	for old, c := range listdiff.Sorted(before.Captured, after.Captured, func(a, b *Captured) int { return a.Source.Compare(b.Source) }) {
		touched[cmp.Or(c, old).Source] = true
	}

	for old, u := range listdiff.Sorted(before.Uses, after.Uses, func(a, b *ondemand.Use) int { return a.Source.Compare(b.Source) }) {
		if caller := cmp.Or(u, old).Source; !caller.IsZero() { // a lookup has no source
			touched[caller] = true
		}
	}

	for _, places := range []map[string]Place{before.Places, after.Places} {
		for key := range places {
			if before.Places[key] != after.Places[key] {
				namespace, rest, _ := strings.Cut(key, "/")
				name, _, _ := strings.Cut(rest, "/")
				touched[catalog.Name{Namespace: namespace, Name: name}] = true
			}
		}
	}

	return touched
}

// updateGateways finds out which of the touched services have an instance that runs an ingress or mesh gateway. If that concerns the
// gateways' section, it adds the section and all its services to touched.
func (inc *Incremental) updateGateways(touched map[catalog.Name]bool) {
	concerned := touched[catalog.Name{}]

	for service := range touched {
		concerned = concerned || inc.gateways[service]
		delete(inc.gateways, service)
	}

	for i := range inc.local.Definitions {
		d := &inc.local.Definitions[i]
		if touched[d.Ref()] && (d.Gateway != nil || d.MeshGateway != nil || inc.local.Places[source.Key(*d)].Ingress != nil) {
			inc.gateways[d.Ref()], concerned = true, true
		}
	}

	if concerned {
		touched[catalog.Name{}] = true
		maps.Copy(touched, inc.gateways)
	}
}

// collect returns the inputs of some services, by section.
func (inc *Incremental) collect(services map[catalog.Name]bool) map[catalog.Name]*ownInputs {
	shares := map[catalog.Name]*ownInputs{}

	shareOf := func(service catalog.Name) *ownInputs {
		if inc.gateways[service] {
			service = catalog.Name{}
		}

		if shares[service] == nil {
			shares[service] = &ownInputs{}
		}

		return shares[service]
	}

	for i := range inc.local.Definitions {
		if d := &inc.local.Definitions[i]; services[d.Ref()] {
			own := shareOf(d.Ref())
			own.definitions, own.places = append(own.definitions, *d), append(own.places, inc.local.Places[source.Key(*d)])
		}
	}

	for _, c := range inc.local.Captured {
		if services[c.Source] {
			own := shareOf(c.Source)
			own.captured = append(own.captured, c)
		}
	}

	for _, u := range inc.local.Uses {
		if !u.Source.IsZero() && services[u.Source] {
			own := shareOf(u.Source)
			own.uses = append(own.uses, u)
		}
	}

	return shares
}

func compareSectionName(s *section, name catalog.Name) int { return s.name.Compare(name) }

// sectionOf returns a section, which it creates if necessary.
func (inc *Incremental) sectionOf(name catalog.Name) *section {
	if inc.services[name] == nil {
		s := &section{name: name, graph: newGraph(inc.shared)}
		at, _ := slices.BinarySearchFunc(inc.order, name, compareSectionName)
		inc.services[name], inc.order = s, slices.Insert(inc.order, at, s)
	}

	return inc.services[name]
}

// removeSection removes a section, if it exists. contenders is as in addresses.release.
func (inc *Incremental) removeSection(name catalog.Name, contenders map[*section]bool) {
	at, found := slices.BinarySearchFunc(inc.order, name, compareSectionName)
	if !found {
		return
	}

	s := inc.order[at]
	inc.addresses.release(s, contenders)
	inc.replace(&s.config, &proxy.Config{})
	s.graph.sweep() // this round has used nothing

	delete(inc.services, name)
	inc.order, inc.host.stale = slices.Delete(inc.order, at, at+1), true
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
			s.claims = append(s.claims, addressClaim{address: address, section: s}, addressClaim{address: address + "/udp", section: s})
		}
	}
}
