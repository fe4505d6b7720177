package consulapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

// A mirror is the catalog as one token may see it. A watch on the agent's server keeps it up to date.
type mirror struct {
	who   *caller
	clock *clock
	stop  context.CancelCauseFunc
	ended <-chan struct{}
	cause func() error
	// agent returns the instance that stands for this agent. It is nil while the mirror is dormant.
	agent func() *instance
	// onOutage, if set, is called when the watch stops being up to date. It must not block.
	onOutage func()

	// inventory is nil until a server has sent the catalog. Only run uses it.
	inventory *inventory

	waiters waiters
	// updated signals each batch, and each change of the watch's state.
	updated changes.Signal

	mu sync.RWMutex
	// instances and nodes are as the servers sent them, by item name. staleNodes and inQuarantine are subsets.
	instances, inQuarantine map[string]*instance
	nodes                   map[string]node
	staleNodes              map[string]bool
	// defaultPorts holds the name of each readable service's default port.
	defaultPorts map[catalog.Name]string
	// listed holds the instances as clients see them, by item name. topics and tags index it.
	listed map[string]*instance
	topics map[topic]*topicEntry
	tags   map[tagKey]int
	// nodeNames holds the names of the node topics. Every node has one.
	nodeNames map[string]bool
	// withheld holds the services whose instances another datacenter doesn't send.
	withheld map[catalog.Name]bool
	// down holds the quarantined nodes that this host can't connect to.
	down map[string]bool
	// index is the index of the last change. gone is the index of the services and nodes that don't exist.
	index, gone uint64
	position    catalog.Position // of the instances
	watch       watch
	// version changes whenever the saved copy becomes outdated.
	version uint64
	// unsavedInstances and unsavedNodes hold the item names that changed since the last save.
	unsavedInstances, unsavedNodes map[string]bool

	// These fields find the instances that return during an outage.
	records  map[string]nodeRecord       // by node
	departed map[string]departure        // by item name
	ready    func(catalog.Instance) bool // see Probes
	restored map[string]*instance        // the candidates that are ready, by item name
}

func newMirror(clock *clock) *mirror {
	m := &mirror{
		clock: clock, gone: clock.next(),
		instances: map[string]*instance{}, inQuarantine: map[string]*instance{},
		nodes: map[string]node{}, staleNodes: map[string]bool{}, defaultPorts: map[catalog.Name]string{},
		listed: map[string]*instance{}, topics: map[topic]*topicEntry{}, tags: map[tagKey]int{}, nodeNames: map[string]bool{},
		unsavedInstances: map[string]bool{}, unsavedNodes: map[string]bool{},
		records: map[string]nodeRecord{}, departed: map[string]departure{},
		watch: watch{err: errNoServer},
	}

	// These topics always exist, so they don't share the index of those that are gone.
	m.touch(m.gone, topic{kind: topicTags}, topic{kind: topicNodes}, stateTopic(api.HealthWarning), stateTopic(api.HealthCritical))

	return m
}

// watch is the state of a mirror's watch.
type watch struct {
	loaded bool
	saved  bool  // the previous process's data is available, for use if no server responds
	err    error // why it is not up to date
	lost   time.Time
}

// An instance is immutable once it is in the mirror.
type instance struct {
	catalog.Instance
	item              client.Item
	status            client.InstanceStatus
	port              catalog.InstancePort // the default one
	listed            consul.Listed
	created, modified uint64
	// application, if not empty, is the name to list instead of the service's. See asApplication.
	application string
	// isAgent is set for the result of agentInstance, which isn't in the catalog.
	isAgent bool
	// apiPort is that agent's port, which only DNS reveals.
	apiPort uint16
}

func (i *instance) is(item client.Item) bool {
	return i != nil && bytes.Equal(i.item.Spec, item.Spec) && bytes.Equal(i.item.Status, item.Status)
}

type node struct {
	name, address     string
	labels            map[string]string
	stale             bool
	created, modified uint64
}

// teammates counts the callers whose rules name the same namespaces as c's.
func (c *caller) teammates(all []*caller) (n int) {
	namespaces := func(c *caller) map[string]bool {
		set := map[string]bool{}
		for _, rule := range cmp.Or(c.rights.Load(), &rights{}).Rules {
			set[rule.Namespace] = true
		}
		return set
	}
	for _, other := range all {
		if maps.Equal(namespaces(c), namespaces(other)) {
			n++
		}
	}
	return n
}

// mirrorOf returns the caller's mirror, starting it if necessary.
func (s *Server) mirrorOf(c *call) (*mirror, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if m := c.who.mirror; m != nil && m.cause() == nil {
		return m, nil
	}
	if s.stopped {
		return nil, errNoServer
	}
	readers := slices.DeleteFunc(slices.Collect(maps.Values(s.callers)), func(c *caller) bool { return c.mirror == nil })
	if len(readers) >= maxMirrors {
		idle := slices.DeleteFunc(slices.Clone(readers), func(c *caller) bool { return c.active > 0 })
		switch {
		case len(idle) > 0:
			slices.MinFunc(idle, func(a, b *caller) int { return a.used.Compare(b.used) }).end(errNoServer)
		case !fair.Admits(c.who.teammates(readers), len(readers), maxMirrors):
			return nil, fail(http.StatusTooManyRequests, "too many tokens are reading the catalog through this agent (%d in use): share one token between clients", len(readers))
		}
	}
	ctx, stop := context.WithCancelCause(context.WithoutCancel(c.Context()))
	m := s.dormant[c.who.key]
	if m == nil {
		m = newMirror(&s.clock)
	}
	delete(s.dormant, c.who.key)

	probes := s.host.Probes()

	m.mu.Lock()
	m.who, m.stop, m.ended = c.who, stop, ctx.Done()
	m.cause = func() error { return context.Cause(ctx) }
	m.agent = func() *instance { return agentInstance(s) }
	m.onOutage = s.outage.Announce
	m.ready = probes.Ready()
	m.restore() // before the first query
	m.mu.Unlock()

	c.who.mirror = m
	s.tasks.Go(func() { m.followProbes(ctx, probes) })
	s.tasks.Go(func() { m.run(ctx) })
	s.tasks.Go(func() { m.probeQuarantined(ctx) })
	return m, nil
}

// A batch holds the events that a watch sent up to a position.
type batch struct {
	reset    bool
	items    map[string]client.Item // an item without a spec was deleted
	position catalog.Position
}

// mark records whether the watch is up to date, and wakes all queries if that has changed.
func (m *mirror) mark(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	w := &m.watch
	changed := (w.err == nil) != (err == nil)
	if changed {
		w.lost = time.Now()
	}
	if changed || w.saved && !w.loaded {
		w.loaded = true
		m.version++
		m.waiters.wakeAll()
		m.updated.Announce()
	}
	w.err = err
	if changed && err != nil && m.onOutage != nil {
		m.onOutage()
	}
}

func decodeInstances(b batch) map[string]*instance {
	fresh := make(map[string]*instance, len(b.items))
	for key, item := range b.items {
		if i, ok := readInstance(item); ok {
			fresh[key] = i
		}
	}
	return fresh
}

// storeInstances stores the fresh instances, and removes the ones that b deletes. It requires m.mu.
func (m *mirror) storeInstances(fresh map[string]*instance, b batch) {
	defer m.updated.Announce()
	defer m.finish(b)

	m.forgetDeparted()
	m.position = b.position
	index := m.clock.next()

	for key, i := range fresh {
		delete(m.departed, key)

		old := m.instances[key]
		if old.is(i.item) && old.port == i.port {
			continue
		}

		i.created, i.modified = index, index
		if old != nil {
			i.created = old.created
		}

		m.putInstance(key, i, index)
	}

	removable := maps.Keys(b.items)
	if b.reset {
		removable = maps.Keys(m.instances)
		m.touch(index, m.agentTopics()...) // the token's permissions may have changed
	}

	for key := range removable {
		if old := m.instances[key]; old != nil && fresh[key] == nil {
			m.recordRemoval(old)
			m.putInstance(key, nil, index)
		}
	}
}

// putInstance stores an instance, or removes it if i is nil. It requires m.mu.
func (m *mirror) putInstance(key string, i *instance, index uint64) {
	delete(m.inQuarantine, key)

	if i == nil {
		delete(m.instances, key)
	} else {
		m.instances[key] = i

		if i.status.Quarantined && i.MeshAddress != "" {
			m.inQuarantine[key] = i
		}
	}

	m.unsavedInstances[key] = true
	m.relist(key, index)
}

// finish updates the state that is derived from a batch. m.mu must be held.
func (m *mirror) finish(b batch) {
	if b.reset || len(b.items) > 0 || len(m.unsavedInstances) > 0 {
		m.version++
		m.restore()
	}
}

// readInstance decodes an instance. It returns false if the item isn't one that Consul's clients should see.
func readInstance(item client.Item) (*instance, bool) {
	i := &instance{item: item}
	if decode(item.Spec, &i.Instance) != nil || decode(item.Status, &i.status) != nil {
		return nil, false
	}

	if i.ID == consul.CallerID {
		return nil, false
	}

	i.Ports = withoutAlias(i.Ports)
	if len(i.Listing.Consul) > 0 {
		i.listed = consul.ListedOf(i.Listing)
	}

	return i, true
}

func serviceOf(item client.Item) catalog.Name {
	if parts := item.Ref.Parts; len(parts) > 1 {
		return catalog.Name{Namespace: parts[0], Name: parts[1]}
	}
	return catalog.Name{}
}

// selectPort sets the port that Consul clients see. The instance must have at least one port.
func (i *instance) selectPort(defaultPort string) {
	at := slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Name == defaultPort })
	if at < 0 { // the default port is being renamed
		at = slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Default })
	}

	i.port = i.Ports[max(0, at)]
}

// storeNodes requires m.mu.
func (m *mirror) storeNodes(b batch) {
	if len(b.items) == 0 && !b.reset {
		return
	}

	defer m.finish(b)
	m.recordNodes(b)

	index := m.clock.next()
	m.relistApplications(b, index)

	names := slices.Collect(maps.Keys(b.items))
	if b.reset {
		names = slices.AppendSeq(names, maps.Keys(m.nodes))
	}

	for _, name := range names {
		m.unsavedNodes[name] = true

		now, is := readNode(b.items[name])
		old, was := m.nodes[name]

		switch {
		case is == was && now.address == old.address && now.stale == old.stale && maps.Equal(now.labels, old.labels):
		case is:
			now.created, now.modified = cmp.Or(old.created, index), index
			m.putNode(name, &now, index)
		default:
			m.putNode(name, nil, index)
		}
	}
}

// putNode stores a node, or removes it if n is nil. It requires m.mu.
func (m *mirror) putNode(name string, n *node, index uint64) {
	delete(m.nodes, name)
	delete(m.staleNodes, name)

	if n != nil {
		m.nodes[name] = *n

		if n.stale {
			m.staleNodes[name] = true
		}
	}

	m.touchNode(name, index)
}

// readNode parses a node record. It returns false if no host has joined as that node, or if the host has left.
func readNode(item client.Item) (node, bool) {
	var spec catalog.Node
	var status client.NodeStatus
	if json.Unmarshal(item.Spec, &spec) != nil || json.Unmarshal(item.Status, &status) != nil || status.State != "connected" && status.State != "stale" {
		return node{}, false
	}
	address, _ := splitAddress(status.Address)
	return node{name: spec.Name, address: address, labels: spec.Labels, stale: status.State == "stale"}, true
}
