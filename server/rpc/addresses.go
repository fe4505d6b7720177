package rpc

import (
	"encoding/json"
	"strconv"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// The topics that DNS answers from.
const (
	topicAddresses = "addresses"
	topicInstances = "instances"
	itemRanges     = "ranges"
)

// directory is the topic of virtual addresses. Its set is kept only while it has subscribers.
type directory struct {
	set   *itemset
	asked chan struct{}
	once  sync.Once
}

// AddressesAsked returns a channel that is closed when an agent first asks for virtual addresses.
func (s *Server) AddressesAsked() <-chan struct{} { return s.topics.directory.asked }

// addresses returns the set for a new subscriber. mu is held.
func (t *topics) addresses() *itemset {
	d := &t.directory
	d.once.Do(func() { close(d.asked) })
	if d.set == nil {
		d.set = newItemset()
		t.fillAddresses()
	}
	return d.set
}

func changesAddresses(c state.Change) bool {
	return c.Kind == state.VirtualAddresses.Kind() || c.Kind == state.AddressPools.Kind()
}

// fillAddresses shows the addresses in use. After a restore it shows nothing until the leader
// has put them in order, and hosts keep what they have. mu is held.
func (t *topics) fillAddresses() {
	if t.directory.set == nil {
		return
	}
	t.directory.set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		pool, _ := state.AddressPools.Get(t.snapshot, state.Singleton{})
		ranges, err := json.Marshal(pool.Value.Ranges)
		if err != nil || pool.Value.Generation != t.snapshot.Position().Generation {
			return
		}
		put(itemRanges, ranges, pool.Revision)
		for address, rec := range state.VirtualAddresses.All(t.snapshot) {
			if rec.Err == nil && rec.Value.Released.IsZero() {
				put(rec.Value.Service.String(), strconv.AppendQuote(nil, address.String()), rec.Revision)
			}
		}
	})
}

// anyMayCall reports whether a service that runs on the subscriber's node may call the
// destination, or is the destination: the members of a cluster find each other by DNS.
func (t *topics) anyMayCall(sub *subscription, node catalog.Node) bool {
	for key := range t.snapshot.InstancesOn(sub.stream.caller.node) {
		if node.MayRun(key.Service) && (key.Service == sub.destination || t.mayCall(&subscription{source: key.Service, destination: sub.destination})) {
			return true
		}
	}
	return false
}

// calls reports whether a subscriber to the endpoints of a service sends traffic there, and
// doesn't just look them up.
func (sub *subscription) calls() bool { return sub.topic.GetKind() != topicInstances }
