package resource

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func adoptions() Collection {
	return inNamespace(client.KindAdoption, state.Adoptions)
}

// adoptionChange is a write or a deletion of an adoption. A side on which it doesn't exist is zero.
type adoptionChange struct {
	service       catalog.Name
	before, after catalog.Adoption
}

// adoptionChanges returns the adoptions that the transaction has changed.
func (t *Transaction) adoptionChanges() (all []adoptionChange) {
	for _, change := range t.result.Changes {
		if change.Kind != client.KindAdoption || change.Change == client.ChangeUnchanged {
			continue
		}

		service, _ := catalog.ParseName(change.Name) // the table formatted it
		before, _ := state.Adoptions.Get(t.tx.Snapshot(), service)
		after, _ := state.Adoptions.Get(t.tx.Peek(), service)
		all = append(all, adoptionChange{service: service, before: before.Value, after: after.Value})
	}

	return all
}

// reviewAdoptions checks the changes to adoptions. It runs after all writes, so that one apply can move an address.
func (t *Transaction) reviewAdoptions() error {
	changes := t.adoptionChanges()
	if len(changes) == 0 {
		return nil
	}

	claims := t.adoptedAddresses()

	for _, change := range changes {
		if err := change.authorize(t.caller.Who); err != nil {
			return err
		}

		for _, address := range notIn(change.after.Addresses, change.before.Addresses) {
			if err := t.mayAdopt(change.service, address, claims); err != nil {
				return err
			}
		}

		if change.after.Stage == catalog.StageClosed && !change.before.Stage.AtLeast(catalog.StageEnforced) {
			t.result.Warnings = append(t.result.Warnings, fmt.Sprintf(
				"adoption %s skips the enforced stage: its ports close in a few seconds, which resets the direct connections that are still open",
				change.service.Short()))
		}

		t.result.Warnings = append(t.result.Warnings, accessWarnings(t.tx.Snapshot(), change)...)
		t.result.Warnings = append(t.result.Warnings, change.floatingWarnings()...)
	}

	return nil
}

// floatingWarnings names the addresses that stay adopted but no longer float, as when an outdated manifest is applied.
func (c adoptionChange) floatingWarnings() (warnings []string) {
	for _, text := range c.before.FloatingIPs {
		ip, _ := netip.ParseAddr(text) // it was validated
		if c.after.HasIP(ip) && !c.after.Floats(ip) {
			warnings = append(warnings, fmt.Sprintf(
				"adoption %s no longer lists %s in floating_ips: while no host has it, calls can reach its former holder",
				c.service.Short(), ip))
		}
	}

	return warnings
}

// authorize requires the permissions of the manual changes that this one replaces.
func (c adoptionChange) authorize(who acl.Identity) error {
	added := notIn(c.after.Addresses, c.before.Addresses)
	removed := notIn(c.before.Addresses, c.after.Addresses)

	switch before, after := redirection(c.before.Stage), redirection(c.after.Stage); {
	case !before.AtLeast(after):
		added = c.after.Addresses
	case !after.AtLeast(before):
		removed = c.before.Addresses
	}

	if len(added) > 0 {
		if err := acl.Authorize(who, acl.WriteServices("*")); err != nil {
			return fmt.Errorf("adopting %s redirects calls from all namespaces, so ask an operator to do it: %w", added[0].Address, err)
		}
	}

	for _, address := range slices.Concat(added, removed) {
		if err := acl.Authorize(who, acl.Request{Verb: acl.Write, Resource: acl.Node, Name: address.Node}); err != nil {
			return fmt.Errorf("this changes which addresses of node %s are captured: %w", address.Node, err)
		}
	}

	active := c.before.Stage.AtLeast(catalog.StageRouted) || c.after.Stage.AtLeast(catalog.StageRouted)
	changed := c.before.Stage != c.after.Stage || len(added)+len(removed) > 0 || !slices.Equal(c.before.OpenPorts, c.after.OpenPorts)
	exposesLocalhost := c.before.PreserveDialedAddress && !c.after.PreserveDialedAddress
	changesFloating := !slices.Equal(c.before.FloatingIPs, c.after.FloatingIPs)

	if active && (changed || exposesLocalhost || changesFloating) {
		request := acl.Request{Verb: acl.Write, Resource: acl.Intention, Namespace: c.service.Namespace, Name: c.service.Name}
		if err := acl.Authorize(who, request); err != nil {
			return fmt.Errorf("this changes who can connect to %s: %w", c.service.Short(), err)
		}
	}

	return c.authorizeGateways(who)
}

func (c adoptionChange) authorizeGateways(who acl.Identity) error {
	for _, gateway := range notIn(c.after.GatewayNames(), c.before.GatewayNames()) {
		own := acl.Request{Verb: acl.Write, Resource: ACLResource(client.KindGateway), Namespace: gateway.Namespace, Name: gateway.Name}

		for _, request := range []acl.Request{acl.WriteServices("*"), own} {
			if err := acl.Authorize(who, request); err != nil {
				return fmt.Errorf("gateway %s could present any client address to %s, so ask an operator to designate it: %w",
					gateway.Short(), c.service.Short(), err)
			}
		}
	}

	return nil
}

// redirection returns the earliest stage that redirects the same callers as the given one.
func redirection(stage catalog.Stage) catalog.Stage {
	switch {
	case stage.AtLeast(catalog.StageEnforced):
		return catalog.StageEnforced
	case stage.AtLeast(catalog.StageRouted):
		return catalog.StageRouted
	default:
		return catalog.StageSeen
	}
}

// notIn returns the elements of list that other lacks.
func notIn[T comparable](list, other []T) []T {
	return slices.DeleteFunc(slices.Clone(list), func(element T) bool { return slices.Contains(other, element) })
}

// addressClaim is an adoption's use of an IP address.
type addressClaim struct {
	service catalog.Name
	node    string
	port    uint16
}

// adoptedAddresses returns the addresses of all adoptions after the transaction.
func (t *Transaction) adoptedAddresses() map[netip.Addr][]addressClaim {
	services := state.Adoptions.Keys(t.tx.Snapshot())

	for _, change := range t.adoptionChanges() {
		if change.before.Name == "" {
			services = append(services, change.service)
		}
	}

	claims := map[netip.Addr][]addressClaim{}

	for _, service := range services {
		adoption, _ := state.Adoptions.Get(t.tx.Peek(), service)

		for _, address := range adoption.Value.Addresses {
			parsed, _ := netip.ParseAddrPort(address.Address) // it was validated
			claims[parsed.Addr()] = append(claims[parsed.Addr()], addressClaim{service: service, node: address.Node, port: parsed.Port()})
		}
	}

	return claims
}

// mayAdopt rejects an address that is virtual, or that belongs to another node or service.
func (t *Transaction) mayAdopt(service catalog.Name, address catalog.AdoptedAddress, claims map[netip.Addr][]addressClaim) error {
	parsed, _ := netip.ParseAddrPort(address.Address) // it was validated
	failure := fmt.Sprintf("adoption %s cannot use the address %s: ", service.Short(), parsed)

	if t.tx.Snapshot().IsVirtual(parsed.Addr()) {
		return &client.Error{
			Code: client.CodeInvalid, Message: failure + "it is in the virtual address range",
			Next: "use the host's own address",
		}
	}

	owner := t.lister(parsed.Addr(), nil)
	if owner != "" && owner != address.Node {
		return &client.Error{
			Code: client.CodeConflict, Message: failure + "it is assigned to node " + owner,
			Next: "remove it from that node first, or in the same apply",
		}
	}

	for _, claim := range claims[parsed.Addr()] {
		if claim.node != address.Node || claim.service != service && claim.port == parsed.Port() {
			return claim.conflict(failure)
		}
	}

	return nil
}

// reviewAdoptedNodes rejects the IP addresses that were added to nodes, if an adoption assigns them to another node.
func (t *Transaction) reviewAdoptedNodes(added map[netip.Addr]string) error {
	if len(added) == 0 {
		return nil
	}

	claims := t.adoptedAddresses()

	for ip, node := range added {
		for _, claim := range claims[ip] {
			if claim.node != node {
				return claim.conflict(fmt.Sprintf("node %s cannot use the address %s: ", node, ip))
			}
		}
	}

	return nil
}

func (c addressClaim) conflict(failure string) error {
	return &client.Error{
		Code: client.CodeConflict, Message: fmt.Sprintf("%sadoption %s already uses it for node %s", failure, c.service.Short(), c.node),
		Next: "remove it from that adoption first, or in the same apply",
	}
}
