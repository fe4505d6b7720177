package rpc

import (
	"fmt"

	"github.com/meshd/meshd/server/meshpb"
)

// subscribe replaces the topics of a stream.
func (t *topics) subscribe(st *stream, list []*meshpb.Topic) error {
	wanted := make(map[topicKey]*subscription, len(list))
	for _, topic := range list {
		sub, err := newSubscription(st, topic)
		if err != nil {
			return fmt.Errorf("topic %s %q of %q: %w", topic.GetKind(), topic.GetName(), topic.GetSource(), err)
		}
		wanted[sub.key()] = sub
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	st.agreement.subscribed(len(wanted))
	for key, sub := range st.subs {
		if wanted[key] == nil {
			t.release(sub)
			delete(st.subs, key)
		}
	}
	for key, sub := range wanted {
		if st.subs[key] == nil {
			t.acquire(sub)
			st.subs[key] = sub
			st.mark(sub)
		}
	}
	return nil
}

// acquire attaches the subscription to its set, which is made if it is the first.
func (t *topics) acquire(sub *subscription) {
	switch sub.kind() {
	case topicPeers:
		if sub.set = t.peering.routes; len(sub.set.subs) == 0 {
			t.fillPeers()
		}
	case topicImport:
		sub.set = obtain(t.peering.imports, sub.imported(), t.fillImport)
	case topicExports:
		sub.set = obtain(t.peering.exports, sub.destination, t.fillExports)
	case topicRoots:
		sub.set = t.roots
	case topicCA:
		if sub.set = t.ca; len(t.ca.subs) == 0 {
			t.fillCA() // as for the servers
		}
	case topicServers:
		sub.set = t.servers
		t.fillServers() // the first snapshot brings no changes
	case topicBundles:
		if sub.set = t.bundles; len(sub.set.subs) == 0 {
			t.fillBundles() // likewise
		}
	case topicAddresses:
		sub.set = t.addresses()
	case topicListed:
		sub.set = t.listedSet()
	case topicInstances:
		sub.set = obtain(t.endpoints, sub.destination, t.fillEndpoints)
	case topicEgress:
		if sub.set = t.egress; len(sub.set.subs) == 0 {
			t.fillEgress() // likewise
		}
	case topicNode:
		sub.set = obtain(t.specs, sub.stream.caller.node, t.fillSpec)
	case topicIntentions:
		sub.set = obtain(t.intentions, sub.destination, t.fillIntentions)
	case topicUpstream:
		sub.set = obtain(t.endpoints, sub.destination, t.fillEndpoints)
		t.follow(sub, standIns(t.routed, sub.destination))
	case topicTraffic:
		sub.set = obtain(t.traffic, sub.destination, t.fillTraffic)
	case topicGateway:
		sub.set = obtain(t.gateways, sub.destination, t.fillGateway)
		t.follow(sub, behind(t.routed, sub.destination))
	default:
		sub.set = newItemset() // of a newer agent: stays empty
	}
	sub.set.subs[sub] = struct{}{}
}

func obtain[K comparable](sets map[K]*itemset, key K, fill func(K)) *itemset {
	if set, ok := sets[key]; ok {
		return set
	}
	set := newItemset()
	sets[key] = set
	fill(key)
	return set
}

// release detaches the subscription, and drops a set without subscribers.
func (t *topics) release(sub *subscription) {
	t.follow(sub, nil)
	delete(sub.set.subs, sub)
	if len(sub.set.subs) > 0 {
		return
	}
	switch sub.kind() {
	case topicImport:
		delete(t.peering.imports, sub.imported())
	case topicExports:
		delete(t.peering.exports, sub.destination)
	case topicNode:
		delete(t.specs, sub.stream.caller.node)
	case topicIntentions:
		delete(t.intentions, sub.destination)
	case topicTraffic:
		delete(t.traffic, sub.destination)
	case topicGateway:
		delete(t.gateways, sub.destination)
	case topicAddresses:
		t.directory.set = nil
	case topicListed:
		t.listed = nil
	case topicUpstream, topicInstances:
		delete(t.endpoints, sub.destination)
		delete(t.policies, sub.destination)
	}
}
