// Package shape reconciles a service's ports and protocols with what its instances register, which differs while the service changes. It
// decides what callers use in the meantime, and maintains implicit services, which only their instances have created.
// DESIGN.md explains the rules.
package shape

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// A Shape is a service together with the ports of its instances, as of one snapshot.
type Shape struct {
	// Spec is the stored service with its defaults filled in. For an absent service, it is the last one that was stored. Its name is
	// empty if the service is unknown or unreadable.
	Spec catalog.Service
	// Implicit reports whether only instances have created the service. Absent reports whether it was then removed with them.
	Implicit, Absent bool

	snapshot *state.Snapshot
	retired  []catalog.ServicePort
	// instances holds the instances that have ports. clients counts those without, except for one-off commands.
	instances []instance
	clients   int
}

// An instance holds the ports of one instance, each with its protocol filled in.
type instance struct {
	node  string
	ports []catalog.InstancePort
}

// Of reads a service's shape. Its cost grows with the number of instances.
func Of(s *state.Snapshot, name catalog.Name) Shape {
	sh := stored(s, name)
	sh.snapshot = s
	for key, rec := range s.InstancesOf(name) {
		if len(rec.Value.Ports) > 0 {
			sh.instances = append(sh.instances, instance{key.Node, sh.complete(rec.Value.Ports)})
		} else if status, _ := state.InstanceStatuses.Get(s, key); rec.Err == nil && !status.Value.Drain {
			sh.clients++
		}
	}
	return sh
}

// stored reads a shape without its instances.
func stored(r state.Reader, name catalog.Name) (sh Shape) {
	service, exists := state.Services.Get(r, name)
	if exists && service.Err == nil {
		sh.Spec = service.Value.WithDefaults()
	}
	memory, ok := state.ImplicitServices.Get(r, name)
	if last := memory.Value.Spec.WithDefaults(); ok && memory.Err == nil && (!exists || Equal(last, sh.Spec)) {
		sh.Spec, sh.retired, sh.Implicit, sh.Absent = last, memory.Value.Retired, true, !exists
	}
	return sh
}

// IsImplicit reports whether a service exists, or existed, only because of its instances.
func IsImplicit(r state.Reader, name catalog.Name) bool { return stored(r, name).Implicit }

// Equal reports whether two specs, with their defaults filled in, are the same.
func Equal(a, b catalog.Service) bool {
	return a.Ref() == b.Ref() && a.Owner == b.Owner && slices.Equal(a.Ports, b.Ports)
}

// complete fills in the ports of an instance that was stored without their protocols. Such an instance matches its service.
func (sh Shape) complete(ports []catalog.InstancePort) []catalog.InstancePort {
	if !slices.ContainsFunc(ports, func(p catalog.InstancePort) bool { return p.Protocol == "" }) {
		return ports
	}
	ports = slices.Clone(ports)
	for i, p := range ports {
		if known, _ := find(sh.Spec.Ports, p.Name); p.Protocol == "" {
			ports[i].Protocol, ports[i].Default, ports[i].Upgrade = known.Protocol.OrAuto(), known.Default, known.Upgrade
		}
	}
	return ports
}

// Changing reports whether some instance differs from the service.
func (sh Shape) Changing() bool {
	return slices.ContainsFunc(sh.instances, func(i instance) bool { return !sh.matches(i.ports) })
}

// Differs reports whether a stored instance differs from its service. Its cost doesn't depend on the other instances.
func Differs(s *state.Snapshot, key catalog.InstanceKey) bool {
	rec, _ := state.Instances.Get(s, key)
	if len(rec.Value.Ports) == 0 {
		return false
	}
	sh := stored(s, key.Service)
	return !sh.matches(sh.complete(rec.Value.Ports))
}

// matches reports whether an instance has exactly the service's ports.
func (sh Shape) matches(ports []catalog.InstancePort) bool {
	return len(ports) == len(sh.Spec.Ports) && !slices.ContainsFunc(ports, func(p catalog.InstancePort) bool {
		known, ok := find(sh.Spec.Ports, p.Name)
		return !ok || p.Alias || p.Default != known.Default || p.Protocol != known.Protocol && p.Protocol != known.Was
	})
}

func find(ports []catalog.ServicePort, name string) (catalog.ServicePort, bool) {
	if at := slices.IndexFunc(ports, func(p catalog.ServicePort) bool { return p.Name == name }); at >= 0 {
		return ports[at], true
	}
	return catalog.ServicePort{}, false
}

func defaultOf(ports []catalog.ServicePort) catalog.ServicePort {
	if at := slices.IndexFunc(ports, func(p catalog.ServicePort) bool { return p.Default }); at >= 0 {
		return ports[at]
	}
	return catalog.ServicePort{}
}

// defaultName returns the name that the instance's definition gives its default port.
func (i instance) defaultName() string {
	for _, p := range i.ports {
		if p.Default && !p.Alias {
			return p.Name
		}
	}
	return ""
}

// serving returns the named port of each instance that has it, even if only as an alias.
func (sh Shape) serving(name string) (all []catalog.InstancePort) {
	for _, i := range sh.instances {
		if at := slices.IndexFunc(i.ports, func(p catalog.InstancePort) bool { return p.Name == name }); at >= 0 {
			all = append(all, i.ports[at])
		}
	}
	return all
}

// defining is like serving, but leaves out aliases.
func (sh Shape) defining(name string) []catalog.InstancePort {
	return slices.DeleteFunc(sh.serving(name), func(p catalog.InstancePort) bool { return p.Alias })
}

// extraNames returns, sorted, the names of the ports that instances define and the service lacks.
func (sh Shape) extraNames() (names []string) {
	for _, i := range sh.instances {
		for _, p := range i.ports {
			if _, known := find(sh.Spec.Ports, p.Name); !known && !p.Alias && len(names) < maxPorts && !slices.Contains(names, p.Name) {
				names = append(names, p.Name)
			}
		}
	}
	slices.Sort(names)
	return names
}

// renames reports whether a port that the service lacks stands in for the service's default port on some instance.
func (sh Shape) renames(name string) bool {
	usual := defaultOf(sh.Spec.Ports).Name
	if _, known := find(sh.Spec.Ports, name); known || usual == "" {
		return false
	}
	return slices.ContainsFunc(sh.instances, func(i instance) bool { return i.defaultName() == name && !i.defines(usual) })
}

func (i instance) defines(name string) bool {
	return slices.ContainsFunc(i.ports, func(p catalog.InstancePort) bool { return p.Name == name && !p.Alias })
}

// pinned reports whether an intention, route or service policy applies to a port by name. Those would stop applying if the hosts
// could move the port's callers to another name.
func (sh Shape) pinned(port string) bool {
	name := sh.Spec.Ref()
	for _, rec := range sh.snapshot.IntentionsFor(name) {
		for _, phase := range rec.Value.Phases() {
			if slices.Contains(phase.Ports, port) {
				return true
			}
		}
	}
	policy, _ := state.ServicePolicies.Get(sh.snapshot, name)
	route, _ := state.Routes.Get(sh.snapshot, name)
	return policy.Err != nil || route.Err != nil || slices.Contains(namedPorts(policy.Value, route.Value), port)
}
