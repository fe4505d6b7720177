package consulapi

import (
	"cmp"
	"reflect"
	"slices"
	"sync"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

// A topic is the part of the catalog that a query depends on. The zero value is the whole catalog.
type topic struct {
	kind topicKind
	// name is a service's name. For a node or a health state, only Name is set.
	name catalog.Name
}

type topicKind int

const (
	topicAll     topicKind = iota
	topicTags              // the names and tags of all services
	topicNodes             // all nodes, without their instances
	topicNode              // a node and its instances
	topicState             // the checks in a state other than passing
	topicService           // the instances that are listed under a name
	topicConnect           // the instances that serve a name in the mesh
)

func serviceTopic(name catalog.Name) topic { return topic{topicService, name} }

func connectTopic(name catalog.Name) topic { return topic{topicConnect, name} }

func nodeTopic(name string) topic { return topic{topicNode, catalog.Name{Name: name}} }

func stateTopic(state string) topic { return topic{topicState, catalog.Name{Name: state}} }

// topicsAboutNode returns the topics that list a node itself.
func topicsAboutNode(name string) []topic {
	return []topic{nodeTopic(name), {kind: topicNodes}, stateTopic(api.HealthWarning), stateTopic(api.HealthCritical)}
}

// topics returns the topics that contain a listed instance.
func (i *instance) topics() []topic {
	all := []topic{serviceTopic(i.listedRef()), connectTopic(i.Ref()), nodeTopic(i.Node)}

	add := func(status string) {
		if state := stateTopic(status); status != api.HealthPassing && !slices.Contains(all, state) {
			all = append(all, state)
		}
	}

	for _, check := range i.nodeChecks() {
		add(check.Status)
	}

	i.eachCheck(false, func(_ consul.ListedCheck, health catalog.Health, _ string) { add(statusOf(health)) })

	if i.status.Stale { // if the token can't read the node, its instances say whether it is stale
		add(api.HealthCritical)
	}

	return all
}

type topicEntry struct {
	// index is the index of the last change to the topic.
	index uint64
	// instances are sorted by compareInstances. Topics about the whole catalog have none.
	instances []*instance
}

// compareInstances orders by node, service and ID. Traefik 2 matches catalog and health rows by position.
func compareInstances(a, b *instance) int {
	if a.Node != b.Node {
		return cmp.Compare(a.Node, b.Node)
	}

	if a.Service != b.Service {
		return cmp.Compare(a.Service, b.Service)
	}

	return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.item.Name, b.item.Name))
}

// A tagKey is one tag of a listed service, or the service itself.
type tagKey struct {
	namespace, service, tag string
	isTag                   bool
}

// The following methods require m.mu.

// members returns a topic's instances. The result is valid until the next change, and must not be modified.
func (m *mirror) members(t topic) []*instance {
	if entry := m.topics[t]; entry != nil {
		return entry.instances
	}

	return nil
}

func (m *mirror) indexOf(t topic) uint64 {
	if t.kind == topicAll {
		return m.index
	}

	if entry := m.topics[t]; entry != nil {
		return entry.index
	}

	return m.gone
}

func (m *mirror) entry(t topic) *topicEntry {
	entry := m.topics[t]
	if entry == nil {
		entry = new(topicEntry)
		m.topics[t] = entry

		if t.kind == topicNode {
			m.nodeNames[t.name.Name] = true
		}
	}

	return entry
}

// touch records a change to the given topics, and wakes their queries. It forgets the services and nodes that no longer exist.
func (m *mirror) touch(index uint64, topics ...topic) {
	m.index = index
	m.waiters.wake(topic{})

	for _, t := range topics {
		entry := m.entry(t)
		entry.index = index

		if len(entry.instances) == 0 {
			m.forgetIfGone(t, index)
		}

		m.waiters.wake(t)
	}
}

// forgetIfGone removes a topic without instances, unless it exists without them.
func (m *mirror) forgetIfGone(t topic, index uint64) {
	_, knownNode := m.nodes[t.name.Name]

	switch {
	case t.kind == topicNode && !knownNode:
		delete(m.nodeNames, t.name.Name)
	case t.kind != topicService && t.kind != topicConnect:
		return
	}

	m.gone = index
	delete(m.topics, t)
}

// touchNode records a change to a node, which is also part of the responses about its instances.
func (m *mirror) touchNode(name string, index uint64) {
	m.touch(index, topicsAboutNode(name)...)

	for _, i := range m.members(nodeTopic(name)) {
		m.touch(index, serviceTopic(i.listedRef()), connectTopic(i.Ref()))
	}

	if m.agent != nil && m.agent().Node == name {
		m.touch(index, serviceTopic(agentService()))
	}
}

// asListed returns an instance as clients see it, or nil if they don't.
func (m *mirror) asListed(key string) *instance {
	i := m.instances[key]

	if restored := m.restored[key]; restored != nil {
		i = new(*restored)
		i.status = client.InstanceStatus{InstanceStatus: catalog.InstanceStatus{Health: catalog.HealthPassing}}
	}

	if i == nil || isDeregistered(i.Meta) {
		return nil
	}

	return m.asApplication(i)
}

// relist updates the topics after the result of asListed may have changed.
func (m *mirror) relist(key string, index uint64) {
	old, current := m.listed[key], m.asListed(key)
	if old == current {
		return
	}

	changed := cmp.Or(current, old)
	spokeForNode := m.representatives(changed.Node, changed.Ref().Namespace)

	touched := make([]topic, 0, 8) // this usually fits on the stack

	if old != nil {
		delete(m.listed, key)

		for _, t := range old.topics() {
			entry := m.topics[t]
			at, _ := slices.BinarySearchFunc(entry.instances, old, compareInstances)
			entry.instances = slices.Delete(entry.instances, at, at+1)
			touched = append(touched, t)
		}
	}

	if current != nil {
		m.listed[key] = current

		for _, t := range current.topics() {
			entry := m.entry(t)
			at, _ := slices.BinarySearchFunc(entry.instances, current, compareInstances)
			entry.instances = slices.Insert(entry.instances, at, current)
			touched = append(touched, t)
		}
	}

	// Counting the new tags first keeps an unchanged tag from dropping to zero.
	if added, removed := m.countTags(current, 1), m.countTags(old, -1); added || removed {
		touched = append(touched, topic{kind: topicTags})
	}

	if !slices.EqualFunc(spokeForNode, m.representatives(changed.Node, changed.Ref().Namespace), agreeOnNode) {
		touched = append(touched, topicsAboutNode(changed.Node)...)
	}

	if changed.Ref() == agentService() {
		touched = append(touched, m.agentTopics()...)
	}

	m.touch(index, touched...)
}

// countTags adds delta to the counts of an instance's name and tags, and reports whether one appeared or disappeared.
func (m *mirror) countTags(i *instance, delta int) (changed bool) {
	if i == nil {
		return false
	}

	count := func(key tagKey) {
		before := m.tags[key]
		changed = changed || before == 0 || before+delta == 0

		if before+delta == 0 {
			delete(m.tags, key)
		} else {
			m.tags[key] = before + delta
		}
	}

	key := tagKey{namespace: i.Ref().Namespace, service: i.name()}
	count(key)

	for _, tag := range i.ListedTags() {
		key.tag, key.isTag = tag, true
		count(key)
	}

	return changed
}

// representatives returns the instances in a namespace that speak for a node. The first one carries the node's checks,
// and the first one with an address describes the node to a token that can't read it.
func (m *mirror) representatives(node, namespace string) (all []*instance) {
	for _, i := range m.members(nodeTopic(node)) {
		switch {
		case i.Ref().Namespace != namespace:
		case i.MeshAddress != "":
			return append(all, i)
		case all == nil:
			all = append(all, i)
		}
	}

	return all
}

func agreeOnNode(a, b *instance) bool {
	return a == b || a.MeshAddress == b.MeshAddress && a.status.Stale == b.status.Stale && reflect.DeepEqual(a.nodeChecks(), b.nodeChecks())
}

// waiters are the blocking queries of a mirror. The zero value is ready to use, and is safe for concurrent use.
type waiters struct {
	mu      sync.Mutex
	byTopic map[topic]map[chan struct{}]struct{}
}

// subscribe returns a channel that has a value after the topic has changed, until cancel is called.
func (w *waiters) subscribe(t topic) (changed <-chan struct{}, cancel func()) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.byTopic == nil {
		w.byTopic = map[topic]map[chan struct{}]struct{}{}
	}

	if w.byTopic[t] == nil {
		w.byTopic[t] = map[chan struct{}]struct{}{}
	}

	own := make(chan struct{}, 1)
	w.byTopic[t][own] = struct{}{}

	return own, func() {
		w.mu.Lock()
		defer w.mu.Unlock()

		delete(w.byTopic[t], own)

		if len(w.byTopic[t]) == 0 {
			delete(w.byTopic, t)
		}
	}
}

func (w *waiters) wake(t topic) {
	w.mu.Lock()
	defer w.mu.Unlock()

	notify(w.byTopic[t])
}

func (w *waiters) wakeAll() {
	w.mu.Lock()
	defer w.mu.Unlock()

	for _, channels := range w.byTopic {
		notify(channels)
	}
}

func notify(channels map[chan struct{}]struct{}) {
	for one := range channels {
		select {
		case one <- struct{}{}:
		default:
		}
	}
}
