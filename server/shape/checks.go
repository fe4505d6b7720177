package shape

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// A portCheck is an authorizer or a filter, with the ports that it applies to.
type portCheck struct {
	// name identifies the check in messages, and across versions of a service policy.
	name  string
	ports traffic.PortNames
}

// checksOf returns a policy's checks. A filter that is enabled several times counts once, with all of its ports.
func checksOf(policy traffic.ServicePolicy) (all []portCheck) {
	if z := policy.ExtAuthz; z != nil {
		all = append(all, portCheck{"the authorizer", z.Ports})
	}
	for _, f := range policy.Filters {
		c := portCheck{"filter " + f.Name, f.Ports}
		switch at := indexOfCheck(all, c.name); {
		case at < 0:
			all = append(all, c)
		case len(all[at].ports) == 0 || len(c.ports) == 0:
			all[at].ports = nil
		default:
			all[at].ports = slices.Concat(all[at].ports, c.ports)
		}
	}
	return all
}

func indexOfCheck(all []portCheck, name string) int {
	return slices.IndexFunc(all, func(c portCheck) bool { return c.name == name })
}

// Bypasses describes the ports that would skip an authorizer or a filter only because the transaction's writes to a service and its
// policy are ahead of the hosts, or behind them. Exempting a port that stays in the service is deliberate, so it isn't reported.
func Bypasses(tx *state.Tx, service catalog.Name) (problems []string) {
	old, _ := state.ServicePolicies.Get(tx.Snapshot(), service)
	policy, kept := state.ServicePolicies.Get(tx.Peek(), service)
	had, has := checksOf(old.Value), checksOf(policy.Value)
	if len(had)+len(has) == 0 {
		return nil
	}
	before := Of(tx.Snapshot(), service)
	after := before.withService(tx.Peek(), service)
	reported := map[[2]string]bool{}
	report := func(c portCheck, port, why string) {
		if key := [2]string{c.name, port}; !reported[key] {
			reported[key] = true
			problems = append(problems, fmt.Sprintf("calls to port %s would skip %s: %s", port, c.name, why))
		}
	}
	for _, c := range has {
		var known []string
		if at := indexOfCheck(had, c.name); at >= 0 {
			known = before.uncheckedDefaults(had[at])
		}
		for _, port := range after.uncheckedDefaults(c) {
			if !slices.Contains(known, port) {
				report(c, port, "the default port is being renamed, and not every host applies the list of ports to both names")
			}
		}
	}
	for _, c := range had {
		at := indexOfCheck(has, c.name)
		if at < 0 && (len(c.ports) == 0 || slices.ContainsFunc(c.ports, after.declares)) {
			continue // the check itself is being removed, rather than going away with its ports
		}
		for _, i := range before.instances {
			for _, p := range i.ports {
				// A policy can always be deleted on its own.
				exempt := p.Alias || after.declares(p.Name) || !kept && !before.declares(p.Name)
				if !exempt && before.checks(c, i, p.Name) && (at < 0 || !after.checks(has[at], i, p.Name)) {
					report(c, p.Name, "the service doesn't list this port, but node "+i.node+" still serves it")
				}
			}
		}
	}
	return problems
}

func (sh Shape) declares(port string) bool {
	_, ok := find(sh.Spec.Ports, port)
	return ok
}

// standIn returns the name under which an instance defines the service's default port, or "" unless that is a different name. It
// matches the agent's plan.Alias.
func (sh Shape) standIn(i instance) string {
	usual := defaultOf(sh.Spec.Ports)
	at := slices.IndexFunc(i.ports, func(p catalog.InstancePort) bool { return p.Default && !p.Alias })
	if at < 0 || usual.Name == "" || i.defines(usual.Name) || sh.declares(i.ports[at].Name) || !i.ports[at].Protocol.SameTransport(usual.Protocol) {
		return ""
	}
	return i.ports[at].Name
}

// checks reports whether an instance's host applies a check to one of its ports. The host ignores the service's name for the
// default port if the instance has no room for an alias.
func (sh Shape) checks(c portCheck, i instance, port string) bool {
	if c.ports.Has(port) {
		return true
	}
	if sh.standIn(i) != port || !c.ports.Has(defaultOf(sh.Spec.Ports).Name) {
		return false
	}
	return len(i.ports) < maxPorts || slices.ContainsFunc(i.ports, func(p catalog.InstancePort) bool { return p.Alias })
}

// uncheckedDefaults returns the names of the default port that skip a check, although it applies to another of the port's names.
func (sh Shape) uncheckedDefaults(c portCheck) (names []string) {
	usual := defaultOf(sh.Spec.Ports).Name
	for _, i := range sh.instances {
		switch name := sh.standIn(i); {
		case name == "", slices.Contains(names, name):
		case c.ports.Has(name) && !c.ports.Has(usual):
			return []string{usual} // an instance that has only the service's name wouldn't be checked
		case c.ports.Has(usual) && !sh.checks(c, i, name):
			names = append(names, name)
		}
	}
	return names
}

// admitRename returns an error if a node's instance would serve the default port under a name that skips one of the port's checks.
func admitRename(tx *state.Tx, node string, service, defined catalog.Service) error {
	i := instance{node: node}
	for _, p := range defined.WithDefaults().Ports {
		i.ports = append(i.ports, catalog.InstancePort{Name: p.Name, Protocol: p.Protocol, Default: p.Default})
	}
	sh := Shape{Spec: service.WithDefaults(), snapshot: tx.Snapshot()}
	name, usual := sh.standIn(i), defaultOf(sh.Spec.Ports).Name
	policy, _ := state.ServicePolicies.Get(tx.Peek(), service.Ref())
	for _, c := range checksOf(policy.Value) {
		if name != "" && c.ports.Has(usual) && !sh.checks(c, i, name) {
			return fmt.Errorf("calls to port %s would skip %s of port %s: upgrade this node's agent, or first add port %s to the service and the service policy",
				name, c.name, usual, name)
		}
	}
	return nil
}
