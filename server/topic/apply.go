package topic

import (
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

// advance brings all sets to the newest snapshot.
func (t *Hub) advance(from *state.Snapshot) *state.Snapshot {
	newest, changes, ok := t.state.Changes(from)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.snapshot = newest
	if t.trust.refillRoots() {
		for node := range t.streams {
			t.markNode(node) // its root may have been removed
		}
	}
	// A tombstone can change what any record means, and is rare.
	if !ok || slices.ContainsFunc(changes, func(c state.Change) bool { return c.Kind == state.Tombstones.Kind() }) {
		t.rebuild(from.Position().Generation != newest.Position().Generation)
		return newest
	}
	for _, c := range changes {
		t.touch(c)
		t.services.touchOverlay(c)
		t.services.touchOffline(c)
		t.services.touchAdoption(c)
		t.listings.touchListed(c)
	}
	t.services.touchShapes(changes)
	t.touchFacts(changes)
	t.adoptions.touch(changes)
	t.directory.touchAddresses(from, changes)
	t.trust.touchCA(changes)
	t.access.touchEgress(changes)
	t.touchPeering(changes)
	t.touchTraffic(from, changes)
	t.services.touchStaleCallers(changes)
	if slices.ContainsFunc(changes, changesBundles) {
		t.trust.fillBundles()
	}
	return newest
}

// rebuild reconciles all sets with the snapshot. After a generation change, every subscriber is reset. mu is held.
func (t *Hub) rebuild(flip bool) {
	clear(t.access.policies)
	clear(t.services.holdbacks)
	t.services.stale.reload()
	t.listings.fillListed()
	t.adoptions.rebuild()
	t.access.fillEgress()
	t.fillPeering()
	for gateway := range t.peering.exports {
		t.peering.fillExports(gateway)
	}
	t.directory.fillAddresses()
	t.trust.fillCA()
	t.trust.fillBundles()
	t.nodes.fillServers()
	for destination := range t.access.intentions {
		t.access.fillIntentions(destination)
	}
	for destination := range t.services.endpoints {
		t.services.fillEndpoints(destination)
		t.syncTraffic(destination)
	}
	for service := range t.services.traffic {
		t.services.fillTraffic(service)
	}
	t.syncGateways()
	for node := range t.nodes.specs {
		t.nodes.fillSpec(node)
	}
	for _, streams := range t.streams {
		for st := range streams {
			if flip {
				for _, sub := range st.subs {
					sub.resend()
				}
			}
			st.MarkAll()
		}
	}
}

// touch applies one change. mu is held.
func (t *Hub) touch(c state.Change) {
	if key, ok := state.Instances.Key(c); ok {
		t.services.syncInstance(key)
		t.markInstance(key)
		t.nodes.syncExclusion(key)
	}
	if service, ok := state.ServiceOwners.Key(c); ok {
		for key := range state.RegisteredInstances(t.snapshot, service) {
			t.nodes.syncExclusion(key)
		}
	}
	if key, ok := state.InstanceStatuses.Key(c); ok {
		t.services.syncInstance(key)
	}
	if key, ok := state.InstanceDrains.Key(c); ok {
		t.services.syncInstance(key)
		t.nodes.syncSpec(key.Node)
	}
	if node, ok := state.NodeDrains.Key(c); ok {
		t.nodes.syncSpec(node)
		for key := range t.snapshot.InstancesOn(node) {
			t.services.syncInstance(key)
		}
	}
	if node, ok := state.Leases.Key(c); ok {
		for key := range t.snapshot.InstancesOn(node) {
			t.services.syncLease(key.Service, node)
		}
	}
	if c.Kind == state.Intentions.Kind() {
		t.touchIntention(state.Intentions.Key(c))
	}
	if name, ok := state.ServicePolicies.Key(c); ok && t.access.intentions[name] != nil {
		t.access.fillIntentions(name)
	}
	if node, ok := state.Nodes.Key(c); ok {
		t.nodes.syncSpec(node)
		t.markNode(node)
	}
	if node, ok := state.NodeIdentities.Key(c); ok {
		t.markNode(node)
	}
	if c.Kind == state.Servers.Kind() {
		t.nodes.fillServers()
	}
}

// touchIntention applies a change to an intention. An intention with an unreadable key may affect any destination, while one without a
// wildcard affects only one. mu is held.
func (t *Hub) touchIntention(key intentions.Key, readable bool) {
	touch := func(destination catalog.Name) {
		if t.access.intentions[destination] != nil {
			t.access.fillIntentions(destination)
		}
		if set := t.services.endpoints[destination]; set != nil {
			set.mark()
		}
		delete(t.access.policies, destination)
		if t.services.traffic[destination] != nil && len(t.services.stale.leaves) > 0 {
			t.services.fillTraffic(destination)
		}
	}
	if only := (catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}); readable && only.Name != "*" && only.Namespace != "*" {
		touch(only)
		return
	}
	covers := func(destination catalog.Name) bool { return !readable || key.CoversDestination(destination) }
	for destination := range t.access.intentions {
		if covers(destination) {
			touch(destination)
		}
	}
	for destination := range t.services.endpoints {
		if t.access.intentions[destination] == nil && covers(destination) {
			touch(destination)
		}
	}
	for destination := range t.services.traffic { // listing its stale callers caches its policy
		if t.access.intentions[destination] == nil && t.services.endpoints[destination] == nil && covers(destination) {
			touch(destination)
		}
	}
}

// markNode schedules the node's streams for re-evaluation, including permissions.
func (t *Hub) markNode(node string) {
	for st := range t.streams[node] {
		st.MarkAll()
	}
}

// markInstance schedules the topics whose visibility depends on an instance for re-evaluation; see batcher.visibility. mu is held.
func (t *Hub) markInstance(key catalog.InstanceKey) {
	if node, _ := state.Nodes.Get(t.snapshot, key.Node); !node.Value.MayRun(key.Service) {
		t.markNode(key.Node) // it sees the service's own topics only while the instance remains
		return
	}

	for st := range t.streams[key.Node] {
		for sub := range st.lookups {
			st.mark(sub)
		}
	}
}

// touchFacts applies changes to the resources that intentions refer to, and the expiry of a namespace's observe mode. mu is held.
func (t *Hub) touchFacts(changes []state.Change) {
	var targets []state.Target
	namespaces := map[string]bool{}
	for _, c := range changes {
		if name, ok := state.Labels.Key(c); ok {
			targets = append(targets, state.Target{Kind: state.TargetLabel, Name: name})
		} else if name, ok := state.JWTProviders.Key(c); ok {
			targets = append(targets, state.Target{Kind: state.TargetProvider, Name: name})
		} else if name, ok := state.ProviderKeys.Key(c); ok {
			targets = append(targets, state.Target{Kind: state.TargetProvider, Name: name})
		} else if name, ok := state.Namespaces.Key(c); ok {
			namespaces[name] = true
		}
	}
	for name, until := range t.access.observed {
		if !time.Now().Before(until) {
			namespaces[name] = true
			delete(t.access.observed, name)
		}
	}
	for name := range namespaces {
		t.touchIntention(intentions.Key{DestinationNamespace: name, Destination: "*"}, true)
	}
	if len(targets) == 0 {
		return
	}
	t.syncGateways()
	touched := map[intentions.Key]bool{}
	for _, target := range targets {
		for key := range t.snapshot.IntentionsReferringTo(target) {
			if to := (intentions.Key{DestinationNamespace: key.DestinationNamespace, Destination: key.Destination}); !touched[to] {
				touched[to] = true
				t.touchIntention(to, true)
			}
		}
	}
}
