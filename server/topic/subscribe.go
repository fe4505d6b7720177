package topic

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// CountAfter returns at most how many topics a stream would have after a request.
func (t *Hub) CountAfter(st *Subscriber, request *meshpb.Subscribe) int {
	count := len(request.GetTopics())
	if !request.GetIncremental() {
		return count
	}

	t.mu.RLock()
	defer t.mu.RUnlock()

	removed := map[topicKey]bool{}
	for _, topic := range request.GetRemoved() {
		if st.subs[keyOf(topic)] != nil {
			removed[keyOf(topic)] = true
		}
	}

	return count + len(st.subs) - len(removed)
}

// Subscribe replaces or edits the topics of a stream.
func (t *Hub) Subscribe(st *Subscriber, request *meshpb.Subscribe) error {
	list := request.GetTopics()
	wanted := make(map[topicKey]*subscription, len(list))
	for _, topic := range list {
		sub, err := newSubscription(st, topic)
		if err != nil {
			return fmt.Errorf("topic %s %q of %q: %w", topic.GetKind(), topic.GetName(), topic.GetSource(), err)
		}
		wanted[sub.key()] = sub
	}

	offers := offersOf(request)

	t.mu.Lock()
	defer t.mu.Unlock()

	if request.GetGeneration() != t.snapshot.Position().Generation {
		offers = nil
	}

	st.agreement.subscribed()
	release := func(key topicKey) {
		if sub := st.subs[key]; sub != nil && wanted[key] == nil {
			t.release(sub)
			delete(st.subs, key)
		}
	}

	if request.GetIncremental() {
		for _, topic := range request.GetRemoved() {
			release(keyOf(topic))
		}
	} else {
		for key := range st.subs {
			release(key)
		}
	}
	for key, sub := range wanted {
		if st.subs[key] == nil {
			t.acquire(sub)
			sub.setOffers(offers)
			st.subs[key] = sub
			st.mark(sub)
		}
	}
	return nil
}

// acquire attaches the subscription to its set, which is created for the first subscriber.
func (t *Hub) acquire(sub *subscription) {
	switch sub.kind() {
	case topicPeers:
		if sub.set = t.peering.routes; len(sub.set.subs) == 0 {
			t.peering.fillPeers()
		}
	case topicImport:
		sub.set = obtain(t.peering.imports, sub.imported(), t.peering.fillImport)
	case topicExports:
		sub.set = obtain(t.peering.exports, sub.destination, t.peering.fillExports)
	case topicRoots:
		sub.set = t.trust.roots
	case topicCA:
		if sub.set = t.trust.ca; len(t.trust.ca.subs) == 0 {
			t.trust.fillCA() // see the topicServers case
		}
	case topicServers:
		sub.set = t.nodes.servers
		t.nodes.fillServers() // the first snapshot has no changes that would fill the set
	case topicBundles:
		if sub.set = t.trust.bundles; len(sub.set.subs) == 0 {
			t.trust.fillBundles() // likewise
		}
	case topicAddresses:
		sub.set = t.directory.addresses()
	case topicListed:
		sub.set = t.listings.listedSet()
	case topicAdopted:
		sub.set = t.adoptions.adoptedSet()
	case topicMatched:
		sub.set = obtain(t.adoptions.matched, sub.source, t.adoptions.fillMatched)
	case topicInstances:
		sub.set = obtain(t.services.endpoints, sub.destination, t.services.fillEndpoints)
		sub.stream.lookups[sub] = struct{}{}
	case topicEgress:
		if sub.set = t.access.egress; len(sub.set.subs) == 0 {
			t.access.fillEgress() // likewise
		}
	case topicNode:
		sub.set = obtain(t.nodes.specs, sub.stream.node, t.nodes.fillSpec)
	case topicIntentions:
		sub.set = obtain(t.access.intentions, sub.destination, t.access.fillIntentions)
	case topicUpstream:
		sub.set = obtain(t.services.endpoints, sub.destination, t.services.fillEndpoints)
		t.follow(sub, alternatesOf(t.services.routed, sub.destination))
	case topicTraffic:
		sub.set = obtain(t.services.traffic, sub.destination, t.services.fillTraffic)
	case topicGateway:
		sub.set = obtain(t.services.gateways, sub.destination, t.services.fillGateway)
		t.follow(sub, gatewayBackends(t.services.routed, sub.destination))
	default:
		sub.set = newItemset() // a topic that only a newer agent knows; it stays empty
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
func (t *Hub) release(sub *subscription) {
	t.follow(sub, nil)
	delete(sub.set.subs, sub)
	delete(sub.stream.lookups, sub)
	if len(sub.set.subs) > 0 {
		return
	}
	switch sub.kind() {
	case topicImport:
		delete(t.peering.imports, sub.imported())
	case topicExports:
		delete(t.peering.exports, sub.destination)
	case topicNode:
		delete(t.nodes.specs, sub.stream.node)
	case topicIntentions:
		delete(t.access.intentions, sub.destination)
	case topicTraffic:
		delete(t.services.traffic, sub.destination)
		delete(t.access.policies, sub.destination)
	case topicGateway:
		delete(t.services.gateways, sub.destination)
	case topicAddresses:
		t.directory.set = nil
	case topicListed:
		t.listings.listed = nil
	case topicAdopted:
		t.adoptions.adopted = nil
	case topicMatched:
		delete(t.adoptions.matched, sub.source)
	case topicUpstream, topicInstances:
		delete(t.services.endpoints, sub.destination)
		delete(t.access.policies, sub.destination)
	}
}

// Open registers a subscriber. Call Close when its stream ends.
func (t *Hub) Open(st *Subscriber) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.streams[st.node] == nil {
		t.streams[st.node] = make(map[*Subscriber]struct{})
	}
	t.streams[st.node][st] = struct{}{}
}

// Close removes a subscriber and its subscriptions.
func (t *Hub) Close(st *Subscriber) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, sub := range st.subs {
		t.release(sub)
		delete(st.subs, key)
	}
	delete(t.streams[st.node], st)
	if len(t.streams[st.node]) == 0 {
		delete(t.streams, st.node)
	}
}

// Resend makes the stream's next batch reset all its topics.
func (t *Hub) Resend(st *Subscriber) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, sub := range st.subs {
		sub.resend()
	}
	st.MarkAll()
}

// follow makes an upstream topic include the items of other services. A route and the instances that it refers to then arrive in one batch, so
// no caller has one without the other. mu is held.
func (t *Hub) follow(sub *subscription, others []state.ImportKey) {
	if sub.parent != nil || !sub.calls() || slices.EqualFunc(sub.others, others, func(o *subscription, k state.ImportKey) bool { return o.imported() == k }) {
		return
	}
	old := sub.others
	sub.others, sub.visibility = nil, visibilityUnset
	for _, key := range others {
		name := key.Service
		other := &subscription{stream: sub.stream, topic: sub.topic, source: sub.source, destination: name, parent: sub, prefix: "other/" + name.String() + "/"}
		if sub.topic.GetKind() == topicGateway {
			other.topic = &meshpb.Topic{Kind: topicUpstream}
		}
		if other.peer = key.Peer; key.Peer != "" {
			other.prefix = "peer/" + key.Peer + "/" + name.String() + "/"
		}
		t.acquire(other)
		sub.others = append(sub.others, other)
	}
	for _, other := range old {
		t.release(other)
	}
}
