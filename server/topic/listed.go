package topic

import (
	"encoding/json"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// topicListed contains the instances on nodes whose records list addresses. It ignores what a node advertises, because a host could claim the
// database's address and attract all of its traffic. It also contains each such node's addresses, so that agents can detect an address that
// two nodes list.
const topicListed = "listed"

// maxBinding limits the agent-supplied text that this topic sends to every host with traffic capture.
const maxBinding = 255

// listings holds the "listed" topic. Hub.mu guards it.
type listings struct {
	*view

	listed *itemset // nil without subscribers
}

// listedSet returns the set for a new subscriber. The set exists only while it has subscribers. mu is held.
func (t *listings) listedSet() *itemset {
	if t.listed == nil {
		t.listed = newItemset()
		t.fillListed()
	}
	return t.listed
}

func listedItem(k catalog.InstanceKey) string { return k.Service.String() + "/" + k.Node + "/" + k.ID }

// claimItem returns the key for a node's addresses. It has two segments, and an instance's key has four.
func claimItem(node string) string { return "node/" + node }

func (t *listings) fillListed() {
	if t.listed == nil {
		return
	}
	t.listed.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for name := range state.Nodes.All(t.snapshot) {
			if raw, revision := t.claim(name); raw != nil {
				put(claimItem(name), raw, revision)
			}
		}
		for _, key := range slices.Concat(state.Instances.Keys(t.snapshot), state.OfflineInstances.Keys(t.snapshot)) {
			if raw, revision := t.listing(key); raw != nil {
				put(listedItem(key), raw, revision)
			}
		}
	})
}

// touchListed applies one change. mu is held.
func (t *listings) touchListed(c state.Change) {
	if t.listed == nil {
		return
	}
	sync := func(key catalog.InstanceKey) {
		if raw, revision := t.listing(key); t.listed.sync(listedItem(key), raw, revision, raw != nil, t.revision()) {
			t.listed.mark()
		}
	}
	if key, ok := state.Instances.Key(c); ok {
		sync(key)
	}
	if key, ok := state.OfflineInstances.Key(c); ok {
		sync(key)
	}
	if c.Kind == state.AddressPools.Kind() || c.Kind == state.WantedRanges.Kind() {
		t.fillListed()
	}
	if node, ok := state.Nodes.Key(c); ok {
		if raw, revision := t.claim(node); t.listed.sync(claimItem(node), raw, revision, raw != nil, t.revision()) {
			t.listed.mark()
		}
		for key := range t.snapshot.InstancesOn(node) {
			sync(key)
		}
		for _, key := range state.OfflineOn(t.snapshot, node) {
			sync(key)
		}
	}
	if service, ok := state.Services.Key(c); ok {
		for key := range t.snapshot.InstancesOf(service) {
			sync(key)
		}
		for key := range state.OfflineOf(t.snapshot, service) {
			sync(key)
		}
	}
}

// usableAddresses returns a node's addresses without virtual ones, which belong to other services.
func (t *listings) usableAddresses(name string) (all []netip.Addr, revision uint64) {
	node, _ := state.Nodes.Get(t.snapshot, name)
	pool, _ := state.AddressPools.Get(t.snapshot, state.Singleton{})
	wanted, _ := state.WantedRanges.Get(t.snapshot, state.Singleton{})
	return slices.DeleteFunc(node.Value.IPs(), t.snapshot.IsVirtual), max(node.Revision, pool.Revision, wanted.Revision)
}

// claim returns the addresses of a node, or nil.
func (t *listings) claim(node string) (raw []byte, revision uint64) {
	addresses, revision := t.usableAddresses(node)
	if len(addresses) == 0 {
		return nil, 0
	}
	raw, _ = json.Marshal(addresses) // addresses always encode
	return raw, revision
}

// listing returns the addresses of an instance by the name of their TCP port, or nil. The
// instance's binding is one more key, after "@" and without addresses.
func (t *listings) listing(key catalog.InstanceKey) (raw []byte, revision uint64) {
	captured := t.snapshot.CapturedPorts(key)
	if len(captured) == 0 {
		return nil, 0
	}
	addresses, revision := t.usableAddresses(key.Node)
	if len(addresses) == 0 {
		return nil, 0
	}
	ports := map[string][]netip.AddrPort{}
	for _, p := range captured {
		for _, a := range addresses {
			ports[p.Name] = append(ports[p.Name], netip.AddrPortFrom(a, p.Port))
		}
	}
	instance, _ := state.LastRegistered(t.snapshot, key)
	if binding := instance.Value.Binding; binding != "" {
		ports["@"+binding[:min(len(binding), maxBinding)]] = nil
	}
	service, _ := state.Services.Get(t.snapshot, key.Service)
	raw, _ = json.Marshal(ports) // strings and addresses always encode
	return raw, max(revision, instance.Revision, service.Revision)
}
