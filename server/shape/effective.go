package shape

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// maxPorts is the number of ports that a valid service can have. Agents ignore a service that isn't valid.
const maxPorts = 64

// Effective returns the service as its callers use it: with the ports that only instances have, and for each port the protocol that
// reaches the most instances. Without a difference between the service and its instances, it equals Spec.
func (sh Shape) Effective() catalog.Service {
	out := sh.Spec
	if out.Name == "" || !sh.Changing() {
		return out
	}
	out.Ports = sh.allPorts()
	usual := sh.effectiveDefault()
	for i, p := range out.Ports {
		serving := sh.serving(p.Name)
		p.Protocol, p.Default = callersUse(p, protocolsOf(serving)), p.Name == usual
		// Only a port that is declared as HTTP/1 converts such requests back.
		p.Upgrade = p.Upgrade && p.Protocol == catalog.ProtocolHTTP &&
			!slices.ContainsFunc(serving, func(o catalog.InstancePort) bool { return !o.Protocol.HTTP() })
		out.Ports[i] = p
	}
	if len(out.Ports) > 0 && defaultOf(out.Ports).Name == "" { // it didn't fit
		out.Ports[0].Default = true
	}
	return out
}

// allPorts returns the service's ports, followed by those that only instances have.
func (sh Shape) allPorts() []catalog.ServicePort {
	ports := slices.Clone(sh.Spec.Ports)
	for _, name := range sh.extraNames() {
		if len(ports) < maxPorts {
			ports = append(ports, catalog.ServicePort{Name: name, Protocol: sh.inherited(name)})
		}
	}
	return ports
}

// inherited returns the protocol of a port that the service lacks. A port that takes the place of an HTTP port stays HTTP.
func (sh Shape) inherited(name string) catalog.Protocol {
	if old, ok := find(sh.retired, name); ok {
		return old.Protocol
	}
	if sh.renames(name) {
		return defaultOf(sh.Spec.Ports).Protocol
	}
	if old := defaultOf(sh.retired); old.Name != "" && len(sh.Spec.Ports) == 0 && sh.firstDefault() == name {
		return old.Protocol
	}
	protocols := protocolsOf(sh.serving(name))
	if len(protocols) > 1 && slices.ContainsFunc(protocols, notHTTP) {
		return catalog.ProtocolAuto
	}
	return protocols[0]
}

func (sh Shape) firstDefault() string {
	if len(sh.instances) == 0 {
		return ""
	}
	return cmp.Or(sh.instances[0].defaultName(), sh.instances[0].ports[0].Name)
}

// effectiveDefault returns the port for callers that name none. That is the service's default port, unless it was renamed and more
// instances serve the other name. Agents serve both names, but only once they have learned of the change.
func (sh Shape) effectiveDefault() string {
	usual := defaultOf(sh.Spec.Ports).Name
	if usual == "" {
		return sh.firstDefault()
	}
	best, most := usual, len(sh.serving(usual))
	for _, name := range sh.extraNames() {
		if n := len(sh.serving(name)); n > most && sh.renames(name) && sh.enforcedAs(name, usual) {
			best, most = name, n
		}
	}
	return best
}

// enforcedAs reports whether calls to a port that stands in for the default port are subject to all of the default port's
// policies.
func (sh Shape) enforcedAs(name, usual string) bool {
	return !sh.pinned(usual) || !slices.ContainsFunc(sh.instances, func(i instance) bool {
		return i.defines(name) && (i.defines(usual) || i.defaultName() != name)
	})
}

// protocolsOf returns the distinct protocols of some ports, sorted.
func protocolsOf(ports []catalog.InstancePort) (all []catalog.Protocol) {
	for _, p := range ports {
		if !slices.Contains(all, p.Protocol) {
			all = append(all, p.Protocol)
		}
	}
	slices.Sort(all)
	return all
}

func notHTTP(p catalog.Protocol) bool { return !p.HTTP() }

// callersUse returns the protocol for the callers of a port whose instances declare the given protocols. It is HTTP whenever the
// port's own protocol is. It is the one that all of them accept, if there is one.
func callersUse(port catalog.ServicePort, declared []catalog.Protocol) catalog.Protocol {
	own := port.Protocol
	same := slices.DeleteFunc(slices.Clone(declared), func(p catalog.Protocol) bool { return !p.SameTransport(own) })
	if len(same) == 0 && len(declared) > 0 && !own.HTTP() { // every instance has switched between TCP and UDP
		return callersUse(catalog.ServicePort{Protocol: declared[0]}, declared)
	}
	switch {
	case !slices.ContainsFunc(same, catalog.Protocol.HTTP):
		return own
	case slices.ContainsFunc(same, notHTTP) && own.HTTP():
		return own
	case slices.ContainsFunc(same, notHTTP):
		return catalog.ProtocolAuto
	case len(same) == 1 && (same[0] != catalog.ProtocolHTTP || port.Was != catalog.ProtocolHTTP || !own.HTTP()):
		return same[0]
	case own.HTTP() && own != catalog.ProtocolHTTP:
		return own
	default:
		return catalog.ProtocolHTTP2 // every HTTP port accepts it from other proxies
	}
}
