package dangling

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// A review collects the findings for one spec. The methods in this file each check one type of target.
type review struct {
	*Checker
	found []Finding
}

// add reports a missing part of something that exists.
func (r *review) add(field, nearest, format string, args ...any) {
	r.found = append(r.found, Finding{Field: field, Problem: fmt.Sprintf(format, args...), Nearest: nearest})
}

// addPending reports something that may be created later, unless its name is a probable typo of nearest.
func (r *review) addPending(field, name, nearest, format string, args ...any) {
	r.found = append(r.found, Finding{Field: field, Problem: fmt.Sprintf(format, args...), Nearest: nearest, Pending: !probableTypo(name, nearest)})
}

// onlyTypos runs check and drops its pending findings. It is for fields that must precede their targets, such as permissions, and for
// those whose missing targets have a warning of their own.
func (r *review) onlyTypos(check func(*review)) {
	inner := review{Checker: r.Checker}
	check(&inner)

	r.found = append(r.found, slices.DeleteFunc(inner.found, func(f Finding) bool { return f.Pending })...)
}

// missing reports whether the reader may know that a target doesn't exist. Wildcards, templates and disabled references name no target.
func (r *review) missing(t target) bool {
	for _, part := range []string{t.name.Namespace, t.name.Name} {
		if strings.ContainsAny(part, "*{") || strings.Contains(part, state.DeletedMark) {
			return false
		}
	}

	return t.name.Name != "" && r.mayRead(t) && !r.exists(t)
}

// resource checks a reference to anything but a service, and reports whether it added a finding.
func (r *review) resource(field string, t target) bool {
	if !r.missing(t) {
		return false
	}
	r.addPending(field, t.String(), r.suggest(t), "%s %s does not exist yet", t.kind, t)

	return true
}

func (r *review) resources(field string, kind client.Kind, names []string) {
	for i, name := range names {
		r.resource(element(field, i), named(kind, name))
	}
}

func (r *review) service(field string, name catalog.Name) {
	r.serviceAs(field, "service", name)
}

// serviceAs checks a service or a pattern, and calls it noun.
func (r *review) serviceAs(field, noun string, name catalog.Name) {
	if r.resource(field, named(client.KindNamespace, name.Namespace)) {
		return
	}

	if t := (target{client.KindService, name}); r.missing(t) {
		r.addPending(field, t.String(), r.suggest(t), "%s %s is not registered yet", noun, t)
	}
}

func (r *review) services(field string, patterns []string) {
	for i, pattern := range patterns {
		r.service(element(field, i), parsePattern(pattern))
	}
}

// imported checks a service of a peer mesh. Its exports are unknown until the peering is complete.
func (r *review) imported(field, peer string, service catalog.Name, port string) {
	mesh := named(client.KindPeer, peer)
	if r.resource(field, mesh) || !r.mayRead(mesh) || !r.mayRead(target{client.KindService, service}) {
		return
	}

	name := catalog.WithPeer(peer, service.Short())
	if rec, ok := r.snapshot.Import(state.ImportKey{Peer: peer, Service: service}); ok {
		if ports := portNames(rec.Value.Spec); port != "" && !slices.Contains(ports, port) {
			r.add(field, r.nearest(port, ports), "service %s has no port %q; it has %s", name, port, list(ports))
		}
		return
	}

	if pairing, _ := state.Pairings.Get(r.records, peer); !pairing.Value.Complete {
		return
	}

	var exported []string
	for key := range r.snapshot.ImportsOf(peer) {
		if key.Service.Namespace == service.Namespace && r.mayRead(target{client.KindService, key.Service}) {
			exported = append(exported, key.Service.Name)
		}
	}
	r.addPending(field, service.Name, r.nearest(service.Name, exported), "peer %s does not export %s", peer, service.Short())
}

// knows reports whether a service exists and the reader may see its ports, subsets and rules.
func (r *review) knows(service catalog.Name) bool {
	t := target{client.KindService, service}
	return r.mayRead(t) && r.exists(t)
}

// port checks a port of a service. An empty name is the default port.
func (r *review) port(field string, service catalog.Name, name string) {
	if name == "" || !r.knows(service) {
		return
	}

	ports := portNames(shape.Specs(r.records)(service).Service)
	if slices.Contains(ports, name) {
		return
	}

	nearest := r.nearest(name, ports)
	seesNumbers := r.mayRead(target{client.KindInstance, service})

	for _, rec := range r.snapshot.InstancesOf(service) {
		for _, port := range rec.Value.Ports {
			if port.Name == name { // the service's status shows that its ports are changing
				return
			}
			if seesNumbers && !port.Alias && strconv.Itoa(int(port.Port)) == name {
				nearest = port.Name
			}
		}
	}

	r.add(field, nearest, "service %s has no port %q; it has %s", service.Short(), name, list(ports))
}

// routeOnlyPort reports a real port that a route-only intention opens.
func (r *review) routeOnlyPort(service catalog.Name) {
	if !r.knows(service) {
		return
	}

	exists := slices.Contains(portNames(shape.Specs(r.records)(service).Service), intentions.RouteOnlyPort)
	isRouteOnly := func(port catalog.InstancePort) bool { return port.Name == intentions.RouteOnlyPort }

	for _, rec := range r.snapshot.InstancesOf(service) {
		exists = exists || slices.ContainsFunc(rec.Value.Ports, isRouteOnly)
	}

	if exists {
		r.add("ports", "", "service %s has a real port named %q, which this intention opens: rename the port",
			service.Short(), intentions.RouteOnlyPort)
	}
}

func (r *review) ports(field string, service catalog.Name, names []string) {
	for i, name := range names {
		r.port(element(field, i), service, name)
	}
}

// subset checks a subset or an instance role.
func (r *review) subset(field string, service catalog.Name, name string) {
	if name == "" || !r.knows(service) {
		return
	}

	policy, _ := state.ServicePolicies.Get(r.records, service)
	if subsets := policy.Value.SubsetNames(); !slices.Contains(subsets, name) {
		r.add(field, r.nearest(name, subsets), "service %s has no subset %q; it has %s", service.Short(), name, list(subsets))
	}
}

// instance checks an instance's ID against those on its node. A node without any may just be down.
func (r *review) instance(field string, key catalog.InstanceKey) {
	if !r.mayRead(target{client.KindInstance, key.Service}) {
		return
	}
	if _, registered := state.LastRegistered(r.snapshot, key); registered {
		return
	}

	var ids []string
	for other := range r.snapshot.InstancesOn(key.Node) {
		if other.Service == key.Service {
			ids = append(ids, other.ID)
		}
	}

	if len(ids) > 0 {
		r.addPending(field, key.ID, r.nearest(key.ID, ids), "node %s has no instance %q of %s; it has %s", key.Node, key.ID, key.Service.Short(), list(ids))
	}
}

// parsePattern is like catalog.ParseName, but also accepts wildcards.
func parsePattern(pattern string) catalog.Name {
	if namespace, name, qualified := strings.Cut(pattern, "/"); qualified {
		return catalog.Name{Namespace: namespace, Name: name}
	}

	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: pattern}
}

func portNames(service catalog.Service) (names []string) {
	for _, port := range service.WithDefaults().Ports {
		names = append(names, port.Name)
	}

	return names
}

func element(field string, i int) string {
	return field + "[" + strconv.Itoa(i) + "]"
}

// list formats the first few names for a message.
func list(names []string) string {
	const most = 8

	return cmp.Or(abbrev.List(names, most), "none")
}
