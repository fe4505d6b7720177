package rpc

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// Keys of the items about a service's traffic, in the topics upstream and traffic.
const (
	itemPolicy      = "policy"
	itemRoute       = "route"
	itemRouteStatus = "route-status"
	itemShift       = "shift"
	itemDrill       = "drill"
)

// trafficItems passes each such item of a service to sync, with nil for one that is absent.
func (t *topics) trafficItems(name catalog.Name, sync func(key string, json []byte, revision uint64)) {
	s := t.routed(name)
	policy, revision := state.ServicePolicies.Effective(s, name)
	route, _ := state.Routes.Get(s, name)
	status, _ := state.RouteStatuses.Get(s, name)
	sync(itemPolicy, policy, revision)
	sync(itemRoute, route.Raw, route.Revision)
	sync(itemRouteStatus, status.Raw, status.Revision)
}

// overlayItems is trafficItems for a rollout and a drill, which only callers need.
func (t *topics) overlayItems(name catalog.Name, sync func(key string, json []byte, revision uint64)) {
	shift, _ := state.Shifts.Get(t.snapshot, name)
	drill, _ := state.Injections.Get(t.snapshot, name)
	sync(itemShift, shift.Raw, shift.Revision)
	sync(itemDrill, drill.Raw, drill.Revision)
}

// touchOverlay applies a change of a rollout or a drill. It fits any route, so it is never
// held back with one. mu is held.
func (t *topics) touchOverlay(c state.Change) {
	name, ok := state.Shifts.Key(c)
	if !ok {
		name, ok = state.Injections.Key(c)
	}
	if set := t.endpoints[name]; ok && set != nil {
		t.overlayItems(name, t.syncTo(set))
	}
}

func (t *topics) syncTo(set *itemset) func(string, []byte, uint64) {
	return func(key string, json []byte, revision uint64) {
		if set.sync(key, json, revision, json != nil, t.revision()) {
			set.mark()
		}
	}
}

// ifPresent keeps absent items from the put of a refill.
func ifPresent(put func(string, []byte, uint64)) func(string, []byte, uint64) {
	return func(key string, json []byte, revision uint64) {
		if json != nil {
			put(key, json, revision)
		}
	}
}

func (t *topics) fillTraffic(name catalog.Name) {
	t.traffic[name].refill(t.revision(), func(put func(string, []byte, uint64)) { t.trafficItems(name, ifPresent(put)) })
}

// syncTraffic applies a change of a service's route or policy. mu is held.
func (t *topics) syncTraffic(name catalog.Name) {
	if t.traffic[name] != nil {
		t.fillTraffic(name)
	}
	set := t.endpoints[name]
	if set == nil {
		return
	}
	t.trafficItems(name, t.syncTo(set))
	others := standIns(t.routed, name)
	for sub := range set.subs {
		if t.follow(sub, others); sub.visibility == visibilityUnset {
			sub.stream.mark(sub)
		}
	}
}

// othersOf returns the services that get requests in place of this one, sorted.
func othersOf(s *state.Snapshot, name catalog.Name) []catalog.Name {
	specs := state.Specs(s)(name)
	all := append(specs.Route.Others(), specs.Policy.Others()...)
	slices.SortFunc(all, catalog.Name.Compare)
	return slices.Compact(all)
}

// follow makes an upstream topic carry the items of other services too. A route and the
// instances that it names then arrive in one batch: no caller has one without the other.
// mu is held.
func (t *topics) follow(sub *subscription, others []state.ImportKey) {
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
