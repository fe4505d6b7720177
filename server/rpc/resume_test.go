package rpc_test

import (
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const resumedInstances = 100

// resumingHost is a host that records the start of its newest stream.
type resumingHost struct {
	host

	request atomic.Pointer[meshpb.Subscribe]
	batch   atomic.Pointer[meshpb.Batch]
	resyncs atomic.Int32
	// The hooks, if set, change messages in transit.
	editRequest  func(*meshpb.Subscribe)
	editResponse func(*meshpb.SyncResponse)
}

// start connects the host, and returns its first batch.
func (h *resumingHost) start(t *testing.T, c *cluster, leaf *ca.Leaf, topics ...view.Topic) *meshpb.Batch {
	t.Helper()

	h.sending = func(m *meshpb.SyncRequest) bool {
		switch {
		case m.GetHello() != nil:
			h.batch.Store(nil)
		case m.GetResync() != nil:
			h.resyncs.Add(1)
		case m.GetSubscribe() != nil:
			if h.editRequest != nil {
				h.editRequest(m.GetSubscribe())
			}

			h.request.Store(m.GetSubscribe())
		}

		return true
	}
	h.received = func(m *meshpb.SyncResponse) {
		if h.editResponse != nil {
			h.editResponse(m)
		}

		h.batch.CompareAndSwap(nil, m.GetBatch())
	}
	h.run(t, c, leaf, topics...)
	h.awaitConfirmation(t, 0, catalog.Position{}) // only now does the state include the host's own lease
	h.awaitConfirmation(t, 0, c.state.Snapshot().Position())

	return h.batch.Load()
}

// moveTo reconnects the host to a server, and returns the first batch of the stream on which it was in sync again.
func (h *resumingHost) moveTo(t *testing.T, c *cluster) *meshpb.Batch {
	t.Helper()

	previous := h.view.Snapshot().Confirmation().Stream
	h.server.Store(c)
	h.view.Reconnect()
	h.awaitConfirmation(t, previous, catalog.Position{})

	return h.batch.Load()
}

func (h *resumingHost) awaitConfirmation(t *testing.T, afterStream uint64, at catalog.Position) {
	t.Helper()

	timeout := time.After(time.Minute)

	for {
		changed := h.view.Changed()

		confirmed := h.view.Snapshot().Confirmation()
		if confirmed.Stream > afterStream && confirmed.Position.Revision >= at.Revision {
			return
		}

		select {
		case <-changed:
		case <-timeout:
			t.Fatalf("the host is not in sync: %+v", h.view.Status())
		}
	}
}

func (c *cluster) storeImage() store.Snapshot {
	c.tb.Helper()

	image, err := c.engine.List(c.tb.Context(), "")
	if err != nil {
		c.tb.Fatal(err)
	}

	return image
}

// replica starts another server on a copy of the store, and waits until its topics reflect the given changes.
func replica(t *testing.T, c *cluster, leaf *ca.Leaf, image store.Snapshot, changes ...func(*cluster)) *cluster {
	t.Helper()

	other := fromImage(t, c, image)
	for _, change := range changes {
		change(other)
	}

	other.overtake()

	probe := other.connect(leaf, "s", topicIntentions("api"))
	probe.reach(other.state.Snapshot().Position())

	return other
}

// overtake makes unrelated writes, so that a host from another copy of the store isn't ahead of this one.
func (c *cluster) overtake() {
	c.tb.Helper()

	for i := range 20 {
		c.rules("cron", "unrelated", intentions.Rule{Action: intentions.Allow, Path: fmt.Sprint("/", i)})
	}
}

// startLargeAPI returns a server on which web may call many instances of api, both directly and through the route of old.
func startLargeAPI(t *testing.T) (*cluster, *ca.Leaf) {
	t.Helper()

	c, leaf := startAPI(t)
	c.intention("web", "api", intentions.Allow)
	c.intention("web", "old", intentions.Allow)
	c.routeOld("api")

	var instances []*meshpb.Registration
	for i := range resumedInstances {
		instances = append(instances, definition(t, "vm-b", api(fmt.Sprint("api-", i)), catalog.HealthPassing))
	}

	register(t, c.dial(leaf), instances...)

	return c, leaf
}

func webCalls(service string) view.Topic { return view.Upstream(name("web"), name(service)) }

// The host runs the instances that it follows, so each of its streams also rewrites a lease in its topics.
func TestResumeWithoutChanges(t *testing.T) { //nolint:tparallel // the subtest stops the first agent before the second starts
	t.Parallel()

	c, leaf := startLargeAPI(t)
	topics := []view.Topic{view.Roots(), view.Node(), view.Intentions(name("api")), webCalls("api"), webCalls("old")}

	dir, err := statedir.Open(filepath.Join(t.TempDir(), "agent"))
	if err != nil {
		t.Fatal(err)
	}

	t.Run("on any server", func(t *testing.T) {
		h := &resumingHost{host: host{dir: dir}}
		h.start(t, c, leaf, topics...)

		before := h.view.Snapshot()
		if _, ok := before.Get(webCalls("old"), "other/default/api/lease/vm-b"); !ok {
			t.Fatal("the route's destination is missing")
		}

		checkNoItems(t, h.moveTo(t, c))
		checkNoItems(t, h.moveTo(t, replica(t, c, leaf, c.storeImage())))

		for _, topic := range topics {
			if !h.view.Snapshot().Shares(before, topic) {
				t.Errorf("topic %v appears to have changed", topic)
			}
		}
	})

	restarted := &resumingHost{host: host{dir: dir}}
	other := replica(t, c, leaf, c.storeImage(), (*cluster).overtake)
	checkNoItems(t, restarted.start(t, other, leaf, topics...))

	if restarted.resyncs.Load() > 0 {
		t.Error("the restarted host needed a resync")
	}
}

func checkNoItems(t *testing.T, batch *meshpb.Batch) {
	t.Helper()

	if len(batch.GetItems()) > 0 {
		t.Errorf("%d items were sent again, such as %v", len(batch.GetItems()), batch.GetItems()[0])
	}
}

func TestResumeSendsOnlyChangedBuckets(t *testing.T) {
	t.Parallel()

	key := catalog.InstanceKey{Service: name("api"), Node: "vm-b", ID: "api-7"}
	changes := map[string]func(*state.Tx) error{
		"changed": func(tx *state.Tx) error {
			return state.InstanceStatuses.Put(tx, key, catalog.InstanceStatus{Health: catalog.HealthCritical})
		},
		"deleted": func(tx *state.Tx) error {
			state.Instances.Delete(tx, key)
			return nil
		},
	}

	for title, change := range changes {
		t.Run(title, func(t *testing.T) {
			t.Parallel()

			c, leaf := startLargeAPI(t)
			neighborLeaf := c.join("vm-c", "web")
			h, neighbor := &resumingHost{}, &resumingHost{}
			neighbor.start(t, c, neighborLeaf, webCalls("api"))
			h.start(t, c, leaf, webCalls("api"))

			// The neighbor makes the other server cache its hashes before the change.
			other := replica(t, c, leaf, c.storeImage())
			neighbor.moveTo(t, other)
			neighbor.awaitConfirmation(t, 0, other.update(change))

			sent := len(h.moveTo(t, other).GetItems())
			if sent > resumedInstances/3 || h.resyncs.Load() > 0 {
				t.Errorf("one instance cost %d items and %d resyncs", sent, h.resyncs.Load())
			}

			status, _ := h.view.Snapshot().Get(webCalls("api"), "status/vm-b/api-7")
			if strings.Contains(string(status), "passing") {
				t.Errorf("the host still has the status %s", status)
			}
		})
	}
}

func TestResumeAfterRestoreReusesRevisionForDeny(t *testing.T) {
	t.Parallel()

	c, leaf := startAPI(t)
	image := c.storeImage()
	allowed := c.intention("web", "api", intentions.Allow)

	h := &resumingHost{}
	h.start(t, c, leaf, view.Intentions(name("api")))

	restored := replica(t, c, leaf, image, func(c *cluster) {
		denied := c.intention("web", "api", intentions.Deny)
		if denied != allowed {
			t.Fatalf("the deny is at %v, want the position of the allow, %v", denied, allowed)
		}
	})

	items := h.moveTo(t, restored).GetItems()
	if len(h.request.Load().GetOffers()) != 1 || len(items) != 1 || h.resyncs.Load() > 0 {
		t.Fatalf("the request %v got %v, and needed %d resyncs", h.request.Load(), items, h.resyncs.Load())
	}

	held, _ := h.view.Snapshot().Get(view.Intentions(name("api")), items[0].GetKey())
	if !strings.Contains(string(held), "deny") {
		t.Errorf("the host has %s, want the deny", held)
	}
}

// A host that has lost access offers the correct hashes of content that is now hidden. It must neither keep the content, nor learn that
// the hashes were correct.
func TestResumeChecksVisibility(t *testing.T) {
	t.Parallel()

	deny := func(c *cluster) { c.intention("web", "api", intentions.Deny) }
	tests := map[string]struct {
		topic  view.Topic
		prefix string
		hide   func(*cluster)
	}{
		"denied":              {topic: webCalls("api"), hide: deny},
		"denied behind route": {topic: webCalls("old"), prefix: "other/default/api/", hide: deny},
		"source not permitted": {topic: webCalls("api"), hide: func(c *cluster) {
			c.update(func(tx *state.Tx) error {
				node, _ := state.Nodes.Get(tx, "vm-b")
				node.Value.Services = []string{"api"}

				return state.Nodes.Put(tx, "vm-b", node.Value)
			})
		}},
	}

	for title, test := range tests {
		t.Run(title, func(t *testing.T) {
			t.Parallel()

			c, leaf := startLargeAPI(t)
			h := &resumingHost{}
			h.start(t, c, leaf, test.topic)

			batch := h.moveTo(t, replica(t, c, leaf, c.storeImage(), test.hide))
			if len(h.request.Load().GetOffers()) == 0 || h.resyncs.Load() > 0 {
				t.Fatalf("the request was %v, with %d resyncs", h.request.Load(), h.resyncs.Load())
			}

			for _, match := range batch.GetMatches() {
				if match.GetPrefix() == test.prefix {
					t.Errorf("the server compared hidden content: %v", match)
				}
			}

			for key := range h.view.Snapshot().Items(test.topic) {
				if strings.Contains(key, "vm-b") {
					t.Fatalf("the host still has %s", key)
				}
			}
		})
	}
}

func TestResumeFallsBackToEverything(t *testing.T) {
	t.Parallel()

	editOffers := func(edit func(*meshpb.Offer)) *resumingHost {
		return &resumingHost{editRequest: func(m *meshpb.Subscribe) {
			for _, offer := range m.GetOffers() {
				edit(offer)
			}
		}}
	}
	hosts := map[string]*resumingHost{
		"no offers": {editRequest: func(m *meshpb.Subscribe) { m.Offers, m.Generation = nil, "" }},
		"match without an offer": {editResponse: func(m *meshpb.SyncResponse) {
			for _, match := range m.GetBatch().GetMatches() {
				match.Prefix = "other/default/unknown/"
			}
		}},
		"another generation": {editRequest: func(m *meshpb.Subscribe) { m.Generation = "before-the-restore" }},
		"unknown topic":      editOffers(func(o *meshpb.Offer) { o.Topic = 1 }),
		"truncated hash":     editOffers(func(o *meshpb.Offer) { o.Hashes = make([]byte, 16) }),
		"three buckets":      editOffers(func(o *meshpb.Offer) { o.Hashes = make([]byte, 3*32) }),
		"too many buckets":   editOffers(func(o *meshpb.Offer) { o.Hashes = make([]byte, 512*32) }),
	}

	for title, h := range hosts {
		t.Run(title, func(t *testing.T) {
			t.Parallel()

			c, leaf := startAPI(t)
			c.intention("web", "api", intentions.Allow)
			h.start(t, c, leaf, webCalls("api"))
			held := maps.Collect(h.view.Snapshot().Items(webCalls("api")))

			batch := h.moveTo(t, c)
			if len(batch.GetMatches()) > 0 || len(batch.GetItems()) != len(held) {
				t.Errorf("got %v, want all %d items", batch, len(held))
			}
		})
	}
}

// A host that keeps too little requests a resync, which must not resume again.
func TestResyncAfterResumeSendsEverything(t *testing.T) {
	t.Parallel()

	c, leaf := startLargeAPI(t)
	h := &resumingHost{editResponse: func(m *meshpb.SyncResponse) {
		for _, match := range m.GetBatch().GetMatches() {
			match.Buckets = nil
		}
	}}
	h.start(t, c, leaf, webCalls("api"))
	h.moveTo(t, c)

	held := maps.Collect(h.view.Snapshot().Items(webCalls("api")))
	if h.resyncs.Load() == 0 || len(held) < 2*resumedInstances {
		t.Errorf("the host has %d items after %d resyncs", len(held), h.resyncs.Load())
	}
}
