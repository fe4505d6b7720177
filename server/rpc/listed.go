package rpc

import (
	"encoding/json"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// topicListed has the instances on nodes whose records list addresses. What a node advertises
// plays no part in it: a host could name the database's address, and draw everybody's traffic.
const topicListed = "listed"

// listedSet returns the set for a new subscriber. It is kept only while it has some. mu is held.
func (t *topics) listedSet() *itemset {
	if t.listed == nil {
		t.listed = newItemset()
		t.fillListed()
	}
	return t.listed
}

func listedItem(k catalog.InstanceKey) string { return k.Service.String() + "/" + k.Node + "/" + k.ID }

func (t *topics) fillListed() {
	if t.listed == nil {
		return
	}
	t.listed.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for key := range state.Instances.All(t.snapshot) {
			if raw, revision := t.listing(key); raw != nil {
				put(listedItem(key), raw, revision)
			}
		}
	})
}

// touchListed applies one change. mu is held.
func (t *topics) touchListed(c state.Change) {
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
	if node, ok := state.Nodes.Key(c); ok {
		for key := range t.snapshot.InstancesOn(node) {
			sync(key)
		}
	}
	if service, ok := state.Services.Key(c); ok {
		for key := range t.snapshot.InstancesOf(service) {
			sync(key)
		}
	}
}

// listing returns the addresses of an instance by the name of their TCP port, or nil.
func (t *topics) listing(key catalog.InstanceKey) (raw []byte, revision uint64) {
	node, _ := state.Nodes.Get(t.snapshot, key.Node)
	if len(node.Value.Addresses) == 0 || !node.Value.MayRun(key.Service) {
		return nil, 0
	}
	instance, _ := state.Instances.Get(t.snapshot, key)
	service, _ := state.Services.Get(t.snapshot, key.Service)
	ports := map[string][]netip.AddrPort{}
	for _, p := range instance.Value.Ports {
		tcp := slices.ContainsFunc(service.Value.Ports, func(o catalog.ServicePort) bool { return o.Name == p.Name && o.Protocol != catalog.ProtocolUDP })
		for _, text := range node.Value.Addresses {
			if a, err := netip.ParseAddr(text); err == nil && tcp {
				ports[p.Name] = append(ports[p.Name], netip.AddrPortFrom(a, p.Port))
			}
		}
	}
	raw, err := json.Marshal(ports)
	if err != nil || len(ports) == 0 || instance.Value.External != "" {
		return nil, 0
	}
	return raw, max(node.Revision, instance.Revision, service.Revision)
}
