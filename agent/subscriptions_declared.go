package agent

import (
	"context"
	"slices"

	"github.com/meshd/meshd/agent/consul"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// declaredTopics are the topics that the instances' definitions and service policies need. The zero value is ready to use.
type declaredTopics struct {
	// services and seen come from the last update.
	services []source.Service
	seen     *view.Snapshot

	byInstance map[string][]view.Topic
	users      map[view.Topic]int
	sorted     []view.Topic // the keys of users
}

// update recomputes the topics of the instances whose definition or policy may have changed.
func (d *declaredTopics) update(services *source.Snapshot, seen *view.Snapshot) {
	if d.seen == nil {
		d.seen, d.byInstance, d.users = seen, map[string][]view.Topic{}, map[view.Topic]int{}
		d.set("", append(plan.Topics(nil), view.CA(), view.Peers()))
	}

	derive := func(s *source.Service) {
		definitions := []catalog.Definition{s.Definition}
		d.set(source.Key(s.Definition), append(plan.Topics(definitions), plan.RemoteTopics(definitions, seen)...))
	}

	for old, s := range source.Diff(d.services, services.Services) {
		if s == nil {
			d.set(source.Key(old.Definition), nil)
		} else {
			derive(s)
		}
	}

	for service := range seen.TouchedServices(d.seen) {
		for _, s := range services.Instances(service) {
			derive(&s)
		}
	}

	d.services, d.seen = services.Services, seen
}

// set replaces the topics of one instance.
func (d *declaredTopics) set(instance string, topics []view.Topic) {
	for _, topic := range topics {
		d.users[topic]++

		if d.users[topic] == 1 {
			at, _ := slices.BinarySearchFunc(d.sorted, topic, view.Topic.Compare)
			d.sorted = slices.Insert(d.sorted, at, topic)
		}
	}

	for _, topic := range d.byInstance[instance] {
		d.users[topic]--

		if d.users[topic] == 0 {
			at, _ := slices.BinarySearchFunc(d.sorted, topic, view.Topic.Compare)
			d.sorted = slices.Delete(d.sorted, at, at+1)
			delete(d.users, topic)
		}
	}

	d.byInstance[instance] = topics
	if topics == nil {
		delete(d.byInstance, instance)
	}
}

func (d *declaredTopics) has(topic view.Topic) bool { return d.users[topic] > 0 }

// updateTopics returns a function that subscribes the host to the topics that it currently needs.
func updateTopics(h *host) func(context.Context) {
	var declared declaredTopics
	var topics []view.Topic // reused, because View.Subscribe makes a copy

	return func(context.Context) {
		services, seen := h.departure.withStopped(h.services.Snapshot()), h.view.Snapshot()
		declared.update(services, seen)

		others := slices.Concat(
			h.topics.egressTopics(), gatewayJobTopics(services, seen),
			consul.RelayTopics(h.cfg.Catalog.Consul, seen), plan.DepartedTopics(services.DepartedServices()),
		)

		isOther := map[view.Topic]bool{}
		topics = append(topics[:0], declared.sorted...)

		for _, topic := range others {
			if !isOther[topic] && !declared.has(topic) {
				isOther[topic] = true
				topics = append(topics, topic)
			}
		}

		topics = h.topics.withUses(topics, func(topic view.Topic) bool { return isOther[topic] || declared.has(topic) }, services)
		h.view.Subscribe(h.departure.withHeldTopics(topics))
	}
}

// gatewayJobTopics returns the topics for the services that gateway jobs name.
func gatewayJobTopics(services *source.Snapshot, seen *view.Snapshot) (topics []view.Topic) {
	for i := range services.Services {
		if s := &services.Services[i]; s.Ingress != nil || len(s.TLSLinks) > 0 {
			topics = append(topics, plan.GatewayJobTopics(*s, seen)...)
		}
	}

	return topics
}
