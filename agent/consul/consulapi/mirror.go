package consulapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"hash/crc32"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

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

	// inventory is nil until a server has sent the catalog. Only run uses it.
	inventory *inventory

	// A query for one service waits on a shard, so that changes to other services wake few queries.
	shards [256]changes.Signal
	any    changes.Signal

	mu       sync.RWMutex
	services map[catalog.Name]*service
	nodes    map[string]node
	// defaultPorts holds the name of each readable service's default port.
	defaultPorts map[catalog.Name]string
	// onNode and inQuarantine index the instances, so that a change doesn't scan them all.
	onNode       map[string]map[*instance]struct{}
	inQuarantine map[*instance]struct{}
	// applications holds the instances that have an applicationRef.
	applications map[*instance]struct{}
	// tagsIndex is the index of the last change that may have affected service names or tags.
	tagsIndex uint64
	// withheld holds the services whose instances another datacenter doesn't send.
	withheld map[catalog.Name]bool
	// down holds the quarantined nodes that this host can't connect to.
	down map[string]bool
	// index is the index of the last change. gone is the index reported for services without instances.
	index, gone uint64
	position    catalog.Position // of the instances
	watch       watch
	// version changes whenever the saved copy becomes outdated.
	version uint64
	// unsavedInstances and unsavedNodes hold the item names that changed since the last save.
	unsavedInstances map[string]catalog.Name
	unsavedNodes     map[string]bool

	// These fields find the instances that return during an outage.
	records  map[string]nodeRecord       // by node
	departed map[string]departure        // by item name
	ready    func(catalog.Instance) bool // see Probes
	restored map[*instance]bool          // the candidates that are ready
}

func newMirror(clock *clock) *mirror {
	index := clock.next()

	return &mirror{
		clock: clock, index: index, gone: index,
		defaultPorts: map[catalog.Name]string{}, onNode: map[string]map[*instance]struct{}{}, inQuarantine: map[*instance]struct{}{},
		applications:     map[*instance]struct{}{},
		unsavedInstances: map[string]catalog.Name{}, unsavedNodes: map[string]bool{},
		services: map[catalog.Name]*service{}, nodes: map[string]node{}, records: map[string]nodeRecord{}, departed: map[string]departure{},
		watch: watch{err: errNoServer},
	}
}

// watch is the state of a mirror's watch.
type watch struct {
	loaded bool
	saved  bool  // the previous process's data is available, for use if no server responds
	err    error // why it is not up to date
	lost   time.Time
}

type service struct {
	index     uint64
	instances map[string]*instance // by item name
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

// matchesListed is like is, but ignores ejections, which watches don't track and Consul clients don't see.
func (i *instance) matchesListed(item client.Item) bool {
	if i.is(item) {
		return true
	}

	var listed client.InstanceStatus
	if i == nil || !bytes.Equal(i.item.Spec, item.Spec) || json.Unmarshal(item.Status, &listed) != nil {
		return false
	}

	listed.Ejected = i.status.Ejected

	return reflect.DeepEqual(listed, i.status)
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
		for i := range m.shards {
			m.shards[i].Announce()
		}
		m.any.Announce()
	}
	w.err = err
}

// signal returns the change signal for a service, or for the whole catalog if name is zero.
func (m *mirror) signal(name catalog.Name) *changes.Signal {
	if name.IsZero() {
		return &m.any
	}
	return &m.shards[crc32.ChecksumIEEE([]byte(name.Name))%uint32(len(m.shards))]
}

func (m *mirror) indexOf(name catalog.Name) uint64 {
	if name.IsZero() {
		return m.index
	}
	if s := m.services[name]; s != nil {
		return s.index
	}
	return m.gone
}

func (m *mirror) touch(name catalog.Name, index uint64) {
	s := m.services[name]
	if m.index, s.index = index, index; len(s.instances) == 0 {
		m.gone = index
		delete(m.services, name)
	}
	m.signal(name).Announce()
}

func decodeInstances(b batch) map[string]*instance {
	fresh := map[string]*instance{}
	for key, item := range b.items {
		if i, ok := readInstance(item); ok {
			fresh[key] = i
		}
	}
	return fresh
}

// storeInstances stores the fresh instances, and removes the ones that b deletes. It requires m.mu.
func (m *mirror) storeInstances(fresh map[string]*instance, b batch) {
	defer m.any.Announce()
	defer m.finish(b)
	m.forgetDeparted()
	index := m.clock.next()
	for key, i := range fresh {
		delete(m.departed, key)
		s := m.services[i.Ref()]
		if s == nil {
			s = &service{instances: map[string]*instance{}}
			m.services[i.Ref()] = s
		}
		if old := s.instances[key]; !old.is(i.item) || old.port != i.port {
			if i.created, i.modified = index, index; old != nil {
				i.created = old.created
			}
			s.instances[key] = i
			m.reindex(old, i, index)
			m.touch(i.Ref(), index)
		}
	}
	remove := func(name catalog.Name, key string) {
		if s := m.services[name]; fresh[key] == nil && s != nil && s.instances[key] != nil {
			m.recordRemoval(s.instances[key])
			m.reindex(s.instances[key], nil, index)
			delete(s.instances, key)
			m.touch(name, index)
		}
	}
	for key, item := range b.items {
		remove(serviceOf(item), key)
	}
	if m.position = b.position; b.reset {
		for name, s := range m.services {
			for key := range s.instances {
				remove(name, key)
			}
		}
	}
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
	if json.Unmarshal(item.Spec, &i.Instance) != nil || json.Unmarshal(item.Status, &i.status) != nil {
		return nil, false
	}

	if i.ID == consul.CallerID {
		return nil, false
	}

	i.Ports, i.listed = withoutAlias(i.Ports), consul.ListedOf(i.Listing)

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
	defer m.touchApplicationsOn(b)
	index, changed := m.clock.next(), map[string]bool{}
	names := slices.Collect(maps.Keys(b.items))
	if b.reset {
		names = slices.AppendSeq(names, maps.Keys(m.nodes))
	}
	for _, name := range names {
		m.unsavedNodes[name] = true
		now, is := readNode(b.items[name])
		old, was := m.nodes[name]
		if is == was && now.address == old.address && now.stale == old.stale && maps.Equal(now.labels, old.labels) {
			continue
		}
		if now.created, now.modified, changed[name] = index, index, true; was {
			now.created = old.created
		}
		if m.nodes[name] = now; !is {
			delete(m.nodes, name)
		}
	}
	if len(changed) == 0 {
		return
	}
	m.index = index
	for name := range changed {
		for i := range m.onNode[name] {
			m.touch(i.Ref(), index)
		}
	}
	m.any.Announce()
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

// catchUp waits until the mirror reflects every change made to a service's instances before the call, or to all
// instances if name is zero. A watch is silent while nothing changes, so its position alone is not enough.
func (m *mirror) catchUp(ctx context.Context, name catalog.Name) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		servers, err := m.who.client()
		if err != nil {
			return err
		}
		list, err := servers.List(ctx, client.KindInstance, client.Selection{Prefix: name.Name})
		if err != nil && client.CodeOf(err) != client.CodePermission {
			return err
		}
		for again := time.After(time.Second); again != nil; {
			changed := m.any.Next()
			if m.has(list, name.Name) {
				return nil
			}
			select {
			case <-changed:
			case <-again: // it may have changed back, which a watch doesn't report
				again = nil
			}
		}
	}
}

func (m *mirror) has(list client.List, prefix string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if m.position.Generation == list.Position.Generation && m.position.Revision >= list.Position.Revision {
		return true
	}
	count := 0
	for name, s := range m.services {
		if strings.HasPrefix(name.Name, prefix) {
			count += len(s.instances)
		}
	}
	return count == len(list.Items) && !slices.ContainsFunc(list.Items, func(item client.Item) bool {
		s := m.services[serviceOf(item)]
		return s == nil || !s.instances[item.Name].matchesListed(item)
	})
}
