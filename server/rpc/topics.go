package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

// bundleInterval is how often the trust bundle is compared with what was sent.
const bundleInterval = time.Second

// topics turns the state into topics. Each slice of the catalog is kept once, in
// an itemset that all its subscribers share; a commit touches the sets of the
// keys that it wrote and wakes the streams that are subscribed to them, and no
// others.
type topics struct {
	trustDomain string
	advertise   []string // while no server has announced itself
	state       *state.State
	authority   Authority
	log         *slog.Logger
	delays      *histogram

	// mu orders the sets and the snapshot that they show: under a read lock, all are at one
	// position.
	mu         sync.RWMutex
	snapshot   *state.Snapshot
	bundle     ca.Bundle
	roots      *itemset
	servers    *itemset
	egress     *itemset
	direct     map[catalog.Name]bool // see fillEgress
	directory  directory
	listed     *itemset // nil without subscribers
	ca         *itemset
	bundles    *itemset
	specs      map[string]*itemset       // topic node, by node
	intentions map[catalog.Name]*itemset // by destination
	endpoints  map[catalog.Name]*itemset // topic upstream, by destination
	traffic    map[catalog.Name]*itemset
	gateways   map[catalog.Name]*itemset
	holdbacks  holdbacks
	peering    peerSets
	heldBack   chan struct{} // has a token after each new holdback
	census     Census
	streams    map[string]map[*stream]struct{}
	// The changes after heldAfter were last held back, and sent at heldUntil.
	heldAfter, heldUntil catalog.Position

	policyMu sync.Mutex
	policies map[catalog.Name]*intentions.Policy // of snapshot; nil denies
	observed map[string]time.Time                // when namespaces close that have let a caller in
}

func newTopics(config Config, st *state.State, authority Authority, log *slog.Logger) *topics {
	return &topics{
		trustDomain: config.TrustDomain, advertise: config.Advertise,
		state: st, authority: authority, log: log, delays: &histogram{},
		snapshot:   st.Snapshot(),
		roots:      newItemset(),
		servers:    newItemset(),
		egress:     newItemset(),
		directory:  directory{asked: make(chan struct{})},
		ca:         newItemset(),
		bundles:    newItemset(),
		specs:      make(map[string]*itemset),
		intentions: make(map[catalog.Name]*itemset),
		endpoints:  make(map[catalog.Name]*itemset),
		traffic:    make(map[catalog.Name]*itemset),
		gateways:   make(map[catalog.Name]*itemset),
		peering:    newPeerSets(st.Snapshot()),
		holdbacks:  holdbacks{},
		heldBack:   make(chan struct{}, 1),
		streams:    make(map[string]map[*stream]struct{}),
		policies:   make(map[catalog.Name]*intentions.Policy),
		observed:   make(map[string]time.Time),
	}
}

// position tells how far the sets have come, and with them what is dirty.
func (t *topics) position() catalog.Position {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.snapshot.Position()
}

// run follows the state until ctx ends, and calls moved after each change.
func (t *topics) run(ctx context.Context, moved func()) error {
	tick := time.NewTicker(bundleInterval)
	defer tick.Stop()
	t.mu.Lock()
	at := t.snapshot
	t.mu.Unlock()
	for {
		if next := t.advance(at); next != at {
			at = next
			moved()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.state.Changed(at):
		case <-tick.C:
		}
	}
}

// advance brings all sets to the newest snapshot.
func (t *topics) advance(from *state.Snapshot) *state.Snapshot {
	newest, changes, ok := t.state.Changes(from)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.snapshot = newest
	t.refillRoots()
	// A tombstone can change what any record means, and is rare.
	if !ok || slices.ContainsFunc(changes, func(c state.Change) bool { return c.Kind == state.Tombstones.Kind() }) {
		t.rebuild(from.Position().Generation != newest.Position().Generation)
		return newest
	}
	for _, c := range changes {
		t.touch(c)
		t.touchOverlay(c)
		t.touchListed(c)
	}
	t.touchFacts(changes)
	if slices.ContainsFunc(changes, changesAddresses) {
		t.fillAddresses()
	}
	t.touchCA(changes)
	t.touchEgress(changes)
	t.touchPeering(changes)
	t.touchTraffic(from, changes)
	if slices.ContainsFunc(changes, changesBundles) {
		t.fillBundles()
	}
	return newest
}

// rebuild compares everything with the snapshot; after a flip of the generation
// every subscriber starts anew. mu is held.
func (t *topics) rebuild(flip bool) {
	clear(t.policies)
	clear(t.holdbacks)
	t.fillListed()
	t.fillEgress()
	t.fillPeering()
	t.fillAddresses()
	t.fillCA()
	t.fillBundles()
	t.fillServers()
	for destination := range t.intentions {
		t.fillIntentions(destination)
	}
	for destination := range t.endpoints {
		t.fillEndpoints(destination)
		t.syncTraffic(destination)
	}
	for service := range t.traffic {
		t.fillTraffic(service)
	}
	t.syncGateways()
	for node := range t.specs {
		t.fillSpec(node)
	}
	for _, streams := range t.streams {
		for st := range streams {
			if flip {
				for _, sub := range st.subs {
					sub.visibility = visibilityUnset
				}
			}
			st.markAll()
		}
	}
}

// touch applies one change. mu is held.
func (t *topics) touch(c state.Change) {
	if name, ok := state.Services.Key(c); ok {
		t.syncService(name)
	}
	if key, ok := state.Instances.Key(c); ok {
		t.syncInstance(key)
		t.markNode(key.Node) // what runs there decides which intentions it may see
	}
	if key, ok := state.InstanceStatuses.Key(c); ok {
		t.syncInstance(key)
	}
	if key, ok := state.InstanceDrains.Key(c); ok {
		t.syncInstance(key)
	}
	if node, ok := state.NodeDrains.Key(c); ok {
		for key := range t.snapshot.InstancesOn(node) {
			t.syncInstance(key)
		}
	}
	if node, ok := state.Leases.Key(c); ok {
		for key := range t.snapshot.InstancesOn(node) {
			t.syncLease(key.Service, node)
		}
	}
	if c.Kind == state.Intentions.Kind() {
		t.touchIntention(state.Intentions.Key(c))
	}
	if name, ok := state.ServicePolicies.Key(c); ok && t.intentions[name] != nil {
		t.fillIntentions(name)
	}
	if node, ok := state.Nodes.Key(c); ok {
		if t.specs[node] != nil {
			t.fillSpec(node)
		}
		t.markNode(node)
	}
	if node, ok := state.NodeIdentities.Key(c); ok {
		t.markNode(node)
	}
	if c.Kind == state.Servers.Kind() {
		t.fillServers()
	}
}

// touchIntention applies a change of an intention. One whose key can't be read may
// concern any destination; one without a wildcard concerns one. mu is held.
func (t *topics) touchIntention(key intentions.Key, readable bool) {
	touch := func(destination catalog.Name) {
		if t.intentions[destination] != nil {
			t.fillIntentions(destination)
		}
		if set := t.endpoints[destination]; set != nil {
			set.mark()
		}
		delete(t.policies, destination)
	}
	if only := (catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}); readable && only.Name != "*" && only.Namespace != "*" {
		touch(only)
		return
	}
	covers := func(destination catalog.Name) bool { return !readable || key.CoversDestination(destination) }
	for destination := range t.intentions {
		if covers(destination) {
			touch(destination)
		}
	}
	for destination := range t.endpoints {
		if t.intentions[destination] == nil && covers(destination) {
			touch(destination)
		}
	}
}

// markNode has the node's streams looked at again, permissions included.
func (t *topics) markNode(node string) {
	for st := range t.streams[node] {
		st.markAll()
	}
}

// Keys of items within topics; meshpb.Topic lists them.
const (
	itemService = "service"
	itemDenied  = "denied"
	itemSpec    = "spec"
)

func instanceItem(k catalog.InstanceKey) string { return "instance/" + k.Node + "/" + k.ID }
func statusItem(k catalog.InstanceKey) string   { return "status/" + k.Node + "/" + k.ID }
func leaseItem(node string) string              { return "lease/" + node }

func (t *topics) revision() uint64 { return t.snapshot.Position().Revision }

func (t *topics) fillSpec(node string) {
	t.specs[node].refill(t.revision(), func(put func(string, []byte, uint64)) {
		if raw, revision := state.Nodes.Effective(t.snapshot, node); raw != nil {
			put(itemSpec, raw, revision)
		}
	})
}

// fillIntentions includes what this server can't read: the agent can't either,
// and then denies as this server does.
func (t *topics) fillIntentions(destination catalog.Name) {
	t.intentions[destination].refill(t.revision(), func(put func(string, []byte, uint64)) {
		var all []intentions.Intention
		for key, rec := range t.snapshot.IntentionsFor(destination) {
			put(state.FormatIntentionKey(key), rec.Raw, rec.Revision)
			all = append(all, rec.Value)
		}
		t.putFacts(destination, all, put)
		t.putAdmission(destination, put)
		for p := range t.snapshot.UnreadableIntentions(destination) {
			put("unreadable/"+p.Key, unreadable, p.Revision)
		}
	})
}

// unreadable replaces an intention that can't be read, and can't be read either.
var unreadable = []byte(`"unreadable"`)

func (t *topics) fillEndpoints(destination catalog.Name) {
	set := t.endpoints[destination]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		if rec, ok := state.Services.Get(t.snapshot, destination); ok {
			put(itemService, rec.Raw, rec.Revision)
		}
		t.trafficItems(destination, ifPresent(put))
		t.overlayItems(destination, ifPresent(put))
		if raw := t.callersItem(destination); raw != nil {
			put(itemCallers, raw, t.revision())
		}
		for key, rec := range t.snapshot.InstancesOf(destination) {
			put(instanceItem(key), rec.Raw, rec.Revision)
			if status, revision, ok := t.status(set, key); ok {
				put(statusItem(key), status, revision)
			}
			if lease, ok := state.Leases.Get(t.snapshot, key.Node); ok {
				put(leaseItem(key.Node), lease.Raw, lease.Revision)
			}
		}
	})
}

func (t *topics) syncService(name catalog.Name) {
	set, ok := t.endpoints[name]
	if !ok {
		return
	}
	rec, exists := state.Services.Get(t.snapshot, name)
	if set.sync(itemService, rec.Raw, rec.Revision, exists, t.revision()) {
		set.mark()
	}
}

func (t *topics) syncInstance(key catalog.InstanceKey) {
	set, ok := t.endpoints[key.Service]
	if !ok {
		return
	}
	rec, exists := state.Instances.Get(t.snapshot, key)
	status, revision, has := t.status(set, key)
	changed := set.sync(instanceItem(key), rec.Raw, rec.Revision, exists, t.revision())
	changed = set.sync(statusItem(key), status, revision, exists && has, t.revision()) || changed
	if changed {
		set.mark()
	}
	t.syncLease(key.Service, key.Node)
}

// status is what callers are shown of an instance's state: what its agent observed,
// and the drain of an operator in it. Its revision never falls while it is shown,
// not even when a drain, which is newer than the rest, is taken back; one of another
// generation may be above all of this one's.
func (t *topics) status(set *itemset, key catalog.InstanceKey) (raw []byte, revision uint64, ok bool) {
	rec, ok := state.InstanceStatuses.Get(t.snapshot, key)
	raw, revision = rec.Raw, rec.Revision
	if _, at, drained := t.snapshot.Drained(key); drained {
		shown := rec.Value
		if !ok || rec.Err != nil {
			shown = catalog.InstanceStatus{Health: catalog.HealthUnknown}
		}
		shown.Drain = true
		merged, err := json.Marshal(shown)
		if err != nil {
			t.log.Error("status can't be encoded", slog.String("instance", instanceItem(key)), slog.Any("error", err))
			return nil, 0, false
		}
		raw, revision, ok = merged, max(revision, at), true
	}
	if shown := set.get(statusItem(key)); ok && shown != nil && shown.revision > revision && shown.revision <= t.revision() {
		revision = shown.revision
		if !bytes.Equal(shown.json, raw) {
			revision = t.revision()
		}
	}
	return raw, revision, ok
}

// syncLease shows the lease of a node beside the instances on it. A lease that only moved to
// another stream is not shown again: when a fleet reconnects, every agent would be told of
// every other one.
func (t *topics) syncLease(service catalog.Name, node string) {
	set, ok := t.endpoints[service]
	if !ok {
		return
	}
	lease, exists := state.Leases.Get(t.snapshot, node)
	exists = exists && t.snapshot.Runs(node, service)
	if shown := set.get(leaseItem(node)); shown != nil && exists && lease.Err == nil {
		var before catalog.Lease
		if json.Unmarshal(shown.json, &before) == nil && before.Lost == lease.Value.Lost {
			return
		}
	}
	if set.sync(leaseItem(node), lease.Raw, lease.Revision, exists, t.revision()) {
		set.mark()
	}
}

// refillRoots compares the trust bundle with the one that is shown.
func (t *topics) refillRoots() {
	bundle := t.authority.Bundle()
	if bundle.Equal(t.bundle) {
		return
	}
	t.bundle = bundle
	for node := range t.streams {
		t.markNode(node) // its root may have left
	}
	t.roots.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for _, td := range bundle.TrustDomains() {
			pem, err := json.Marshal(map[string]string{"pem": string(bundle.PEM(td))})
			if err != nil {
				t.log.Error("roots can't be encoded", slog.String("trust_domain", td), slog.Any("error", err))
				continue
			}
			put(td, pem, t.revision())
		}
	})
}

// policy returns the compiled intentions of a destination at the snapshot. mu is
// held for reading at least.
func (t *topics) policy(destination catalog.Name) *intentions.Policy {
	t.policyMu.Lock()
	defer t.policyMu.Unlock()
	if p, ok := t.policies[destination]; ok {
		return p
	}
	p, err := t.snapshot.Policy(t.trustDomain, destination)
	if err != nil {
		t.log.Error("destination is denied", slog.String("destination", destination.String()), slog.Any("error", err))
	}
	t.policies[destination] = p
	return p
}

func (t *topics) open(st *stream) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.streams[st.caller.node] == nil {
		t.streams[st.caller.node] = make(map[*stream]struct{})
	}
	t.streams[st.caller.node][st] = struct{}{}
}

func (t *topics) close(st *stream) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, sub := range st.subs {
		t.release(sub)
		delete(st.subs, key)
	}
	delete(t.streams[st.caller.node], st)
	if len(t.streams[st.caller.node]) == 0 {
		delete(t.streams, st.caller.node)
	}
}

// callers returns the sources of the upstream topics of a destination.
func (t *topics) callers(destination catalog.Name) map[catalog.Name]bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	out := make(map[catalog.Name]bool)
	if set := t.endpoints[destination]; set != nil {
		for sub := range set.subs {
			if sub.calls() {
				out[sub.source] = true
			}
		}
	}
	return out
}
