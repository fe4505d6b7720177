package topic

import (
	"cmp"
	"net/netip"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

const (
	// itemAdoption is the key of a service's catalog.Adoption in its traffic topic.
	itemAdoption = "adoption"
	// topicAdopted has an item for each adopted service, which lists the addresses that callers redirect.
	topicAdopted = "adopted"
	// topicMatched has an item for each adopted service with an intention that matches the topic's source.
	topicMatched = "matched"
)

// adoptedAddress is an element of an item in topicAdopted. Its instance and port have their defaults resolved.
type adoptedAddress struct {
	catalog.AdoptedAddress

	// Enforced is set if callers without a matching intention are redirected too.
	Enforced bool `json:"enforced,omitzero"`
	// Absent is set if the servers have no record of the instance, and so of root's consent.
	Absent bool `json:"absent,omitzero"`
	// Floating is set if the adoption records that the address floats.
	Floating bool `json:"floating,omitzero"`
}

// adoptionSets holds the topics from which callers learn what to redirect. Hub.mu guards it.
type adoptionSets struct {
	*view

	adopted  *itemset                            // nil without subscribers
	matched  map[catalog.Name]*itemset           // by source
	policies map[catalog.Name]*intentions.Policy // by adopted service
}

func newAdoptionSets(v *view) *adoptionSets {
	return &adoptionSets{view: v, matched: map[catalog.Name]*itemset{}, policies: map[catalog.Name]*intentions.Policy{}}
}

// adoptedSet returns the set for a new subscriber.
func (t *adoptionSets) adoptedSet() *itemset {
	if t.adopted == nil {
		t.adopted = newItemset()
		t.fillAdopted()
	}

	return t.adopted
}

// rebuild reconciles all sets with the snapshot.
func (t *adoptionSets) rebuild() {
	clear(t.policies)
	t.fillAdopted()

	for source := range t.matched {
		t.fillMatched(source)
	}
}

func (t *adoptionSets) fillAdopted() {
	if t.adopted == nil {
		return
	}

	t.adopted.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for service := range state.Adoptions.All(t.snapshot) {
			put(t.adoptedItem(service))
		}
	})
}

func (t *adoptionSets) fillMatched(source catalog.Name) {
	t.matched[source].refill(t.revision(), func(put func(string, []byte, uint64)) {
		for service := range state.Adoptions.All(t.snapshot) {
			if t.matches(source, service) {
				put(t.matchedItem(source, service))
			}
		}
	})
}

// touch applies the changes of one or more commits.
func (t *adoptionSets) touch(changes []state.Change) {
	rematch := map[catalog.Name]bool{}

	for _, c := range changes {
		switch c.Kind {
		case state.Adoptions.Kind():
			service, _ := state.Adoptions.Key(c)
			t.syncAdopted(service)
			rematch[service] = true
		case state.Instances.Kind():
			key, _ := state.Instances.Key(c)
			t.syncAdopted(key.Service)
		case state.OfflineInstances.Kind():
			key, _ := state.OfflineInstances.Key(c)
			t.syncAdopted(key.Service)
		case state.Intentions.Kind(), state.Labels.Kind(), state.JWTProviders.Kind():
			key, isIntention := state.Intentions.Key(c)
			for service := range t.policies {
				if !isIntention || key.CoversDestination(service) {
					rematch[service] = true
				}
			}
		default:
		}
	}

	for service := range rematch {
		delete(t.policies, service)

		for source, set := range t.matched {
			t.syncTo(set)(t.matchedItem(source, service))
		}
	}
}

func (t *adoptionSets) syncAdopted(service catalog.Name) {
	if t.adopted != nil {
		t.syncTo(t.adopted)(t.adoptedItem(service))
	}
}

// adoptedItem returns a service's item in topicAdopted, with nil JSON if it has none.
func (t *adoptionSets) adoptedItem(service catalog.Name) (key string, raw []byte, revision uint64) {
	adoption, ok := state.Adoptions.Get(t.snapshot, service)
	if !ok {
		return service.String(), nil, 0
	}

	if adoption.Err != nil {
		return service.String(), unreadable, adoption.Revision
	}

	addresses := []adoptedAddress{}

	for _, address := range adoption.Value.Addresses {
		if resolved, ok := t.resolve(adoption.Value, address); ok {
			dialed, _ := netip.ParseAddrPort(address.Address) // it was validated
			resolved.Floating = adoption.Value.Floats(dialed.Addr())
			addresses = append(addresses, resolved)
		}
	}

	return t.derived(t.adopted, service.String(), addresses)
}

// resolve compares an address with what its host has registered. It reports false if callers must connect to it directly.
func (t *adoptionSets) resolve(adoption catalog.Adoption, address catalog.AdoptedAddress) (adoptedAddress, bool) {
	address.Instance = cmp.Or(address.Instance, adoption.Name)
	resolved := adoptedAddress{AdoptedAddress: address, Enforced: adoption.Stage.AtLeast(catalog.StageEnforced)}
	routed := adoption.Stage.AtLeast(catalog.StageRouted)

	instance, ok := state.LastRegistered(t.snapshot, catalog.InstanceKey{Service: adoption.Ref(), Node: address.Node, ID: address.Instance})
	standbyClosed := adoption.Stage != catalog.StageClosed && t.closedOnStandby(adoption.Ref(), address, instance.Value)

	if !ok || instance.Err != nil {
		resolved.Absent = true
		resolved.Enforced = resolved.Enforced || standbyClosed

		return resolved, routed || standbyClosed
	}

	port, ok := acceptedPort(instance.Value, address)
	if !ok {
		port, ok = t.acceptedOnStandby(adoption, address)
	}

	if !ok {
		return resolved, false
	}

	// During a rollback, callers stay in the mesh until the host has reopened the port.
	closed := port.Stage == catalog.StageClosed || standbyClosed
	resolved.Port = port.Name
	resolved.Enforced = resolved.Enforced || closed

	return resolved, routed || closed
}

// acceptedOnStandby returns the port of any instance that has accepted an address that is known to float. The recorded host may be
// a mere standby by now, so turning off its capture must not release the holder's callers.
func (t *adoptionSets) acceptedOnStandby(
	adoption catalog.Adoption, address catalog.AdoptedAddress,
) (catalog.InstancePort, bool) {
	dialed, _ := netip.ParseAddrPort(address.Address) // it was validated
	if !adoption.Floats(dialed.Addr()) {
		return catalog.InstancePort{}, false
	}

	for _, instance := range t.snapshot.InstancesOf(adoption.Ref()) {
		if port, ok := acceptedPort(instance.Value, address); ok {
			return port, true
		}
	}

	return catalog.InstancePort{}, false
}

// closedOnStandby reports whether an address could float to an instance whose port is closed. recorded is zero if it is absent.
func (t *adoptionSets) closedOnStandby(service catalog.Name, address catalog.AdoptedAddress, recorded catalog.Instance) bool {
	dialed, _ := netip.ParseAddrPort(address.Address) // it was validated
	if recorded.Advertises(dialed.Addr()) {
		return false
	}

	for _, instance := range t.snapshot.InstancesOf(service) {
		if port, _ := acceptedPort(instance.Value, address); port.Stage == catalog.StageClosed {
			return true
		}
	}

	return false
}

// acceptedPort returns the TCP port that an address leads to, if root has accepted it. The numbers must agree, or accepting one port
// would allow capturing any other, such as SSH. The name only breaks ties, so that renaming a port doesn't release its callers.
func acceptedPort(instance catalog.Instance, address catalog.AdoptedAddress) (found catalog.InstancePort, ok bool) {
	dialed, _ := netip.ParseAddrPort(address.Address) // it was validated

	for _, port := range instance.Ports {
		accepted := port.Stage != "" && port.Port == dialed.Port() && port.Protocol != catalog.ProtocolUDP
		named := port.Name == address.Port || address.Port == "" && port.Default

		if accepted && (named || !ok) {
			found, ok = port, true
		}
	}

	return found, ok
}

// matchedItem returns a service's item in a source's topicMatched, with nil JSON if it has none. Its value says whether any
// call may be allowed.
func (t *adoptionSets) matchedItem(source, service catalog.Name) (key string, raw []byte, revision uint64) {
	if !t.matches(source, service) {
		return service.String(), nil, 0
	}

	return t.derived(t.matched[source], service.String(), t.policies[service].MayAllow(t.identity(source)))
}

// matches reports whether a service is adopted, and has an enforced intention that covers the source. An expired intention
// counts, because the end of temporary access must not restore the direct route.
func (t *adoptionSets) matches(source, service catalog.Name) bool {
	if _, ok := state.Adoptions.Get(t.snapshot, service); !ok {
		return false
	}

	policy, ok := t.policies[service]
	if !ok {
		policy, _ = t.snapshot.Policy(t.trustDomain, service) // a nil policy matches and denies every source
		t.policies[service] = policy
	}

	reason := policy.Decide(intentions.Request{Source: t.identity(source), Destination: service}).Reason

	return reason != intentions.ReasonNoIntention && reason != intentions.ReasonObserved
}

// addCallers adds the sources that a service's stage routes, which may not have subscribed to the service yet.
func (t *adoptionSets) addCallers(service catalog.Name, callers map[catalog.Name]bool) {
	for source, set := range t.matched {
		if set.get(service.String()) != nil {
			callers[source] = true
		}
	}
}

// putAdoption adds a service's adoption to its traffic topic, without the references to deleted namespaces.
func (t *serviceSets) putAdoption(service catalog.Name, put func(string, []byte, uint64)) {
	adoption, ok := state.Adoptions.Get(t.snapshot, service)

	switch {
	case adoption.Err != nil:
		put(itemAdoption, unreadable, adoption.Revision)
	case ok:
		put(t.derived(t.traffic[service], itemAdoption, adoption.Value))
	}
}

// touchAdoption applies a change to an adoption. mu is held.
func (t *serviceSets) touchAdoption(c state.Change) {
	name, ok := state.Adoptions.Key(c)
	if ok && t.traffic[name] != nil {
		t.fillTraffic(name)
	}
}
