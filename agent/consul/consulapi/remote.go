package consulapi

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

const (
	// remoteTimeout is how long a lookup in another datacenter waits for this mesh's servers.
	remoteTimeout = 1500 * time.Millisecond
	// remoteMaxAge is how long a listing is used before the servers are asked for changes, and remoteRetry how long a failure is.
	remoteMaxAge = 500 * time.Millisecond
	remoteRetry  = 250 * time.Millisecond
)

var errWithheld = &failure{
	http.StatusInternalServerError, "the service exceeds the limits of its datacenter's listing, so its instances are unknown",
}

// A remoteMirror is another datacenter's listing as one token may see it. It is refreshed on demand, and never served
// after its lease has expired. It is safe for concurrent use.
type remoteMirror struct {
	host       *Host
	datacenter string
	mirror     *mirror

	mu         sync.Mutex
	cursor     string
	err        error // of the last refresh
	expires    time.Time
	refreshing chan struct{} // closed when the refresh in progress ends
}

func newRemoteMirror(host *Host, clock *clock, datacenter string) *remoteMirror {
	m := newMirror(clock)
	m.watch = watch{loaded: true} // the lease says whether it is up to date

	return &remoteMirror{host: host, datacenter: datacenter, mirror: m}
}

// check returns how long the mirror remains usable, or why it isn't. If that is unknown, it starts a refresh, and returns
// a channel that is closed when it is worth calling again. Without a caller, only the availability is refreshed.
func (r *remoteMirror) check(who *caller) (remaining time.Duration, pending <-chan struct{}, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if remaining = time.Until(r.expires); remaining > 0 {
		return remaining, nil, r.err
	}

	if r.refreshing == nil {
		r.refreshing = make(chan struct{})
		go r.refresh(who, r.cursor)
	}

	return 0, r.refreshing, consul.ErrNotLoaded
}

// await is like check, but waits for the refresh.
func (r *remoteMirror) await(ctx context.Context, who *caller) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, remoteTimeout+remoteRetry)
	defer cancel()

	for {
		remaining, pending, err := r.check(who) //nolint:contextcheck // other requests share the refresh
		if pending == nil {
			return remaining, err
		}

		select {
		case <-pending:
		case <-ctx.Done():
			return 0, r.unreachable("this mesh's servers did not respond in time")
		}
	}
}

func (r *remoteMirror) refresh(who *caller, cursor string) {
	asked := time.Now()

	update, err := r.fetch(who, cursor)
	if err == nil {
		r.mirror.applyListing(update)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.err = err
	r.expires = time.Now().Add(remoteRetry)

	if err == nil {
		r.cursor = update.Cursor
		r.expires = time.Now().Add(min(remoteMaxAge, update.Lease-time.Since(asked)))
	}

	close(r.refreshing)
	r.refreshing = nil
}

func (r *remoteMirror) fetch(who *caller, cursor string) (update peers.ListingUpdate, err error) {
	connection, _ := r.host.View.Connection()
	if connection == nil {
		return update, errNoServer
	}

	request := &catalogpb.ListingRequest{Datacenter: r.datacenter, Cursor: cursor}
	if who != nil {
		request.Token = who.token.Reveal()
	}

	// A large listing can outlast the lookups that wait for it, and then serves later ones.
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	response, err := catalogpb.NewCatalogClient(connection.Conn).ReadListing(ctx, request)

	switch {
	case err != nil:
		return update, r.unreachable("this mesh's servers did not respond")
	case response.GetTokenRejected():
		who.invalidate()
		return update, errToken
	}

	if err := json.Unmarshal(response.GetUpdate(), &update); err != nil {
		return update, fmt.Errorf("decode the listing of datacenter %s: %w", r.datacenter, err)
	}

	if update.Unavailable != "" {
		return update, r.unreachable(update.Unavailable)
	}

	return update, nil
}

func (r *remoteMirror) unreachable(cause string) error {
	return fail(http.StatusInternalServerError, "Remote DC has no server currently reachable: datacenter %s: %s", r.datacenter, cause)
}

// applyListing stores the changes to another datacenter's listing.
func (m *mirror) applyListing(update peers.ListingUpdate) {
	withheld := map[catalog.Name]bool{}
	for _, name := range update.Withheld {
		withheld[name] = true
	}

	instances := batch{reset: update.Full, items: map[string]client.Item{}}
	nodes := batch{reset: update.Full, items: map[string]client.Item{}}
	fresh := map[string]*instance{}

	for _, change := range update.Changes {
		item := listedInstanceItem(change)
		instances.items[item.Name] = item

		i, ok := readInstance(item)
		if !ok {
			continue
		}

		i.application = i.Meta[consul.MetaApplication] // its own servers have checked the name
		if len(i.Ports) > 0 {
			i.selectPort(change.Value.DefaultPort)
		}

		fresh[item.Name] = i
		if change.Value.Node != nil {
			nodes.items[i.Node] = listedNodeItem(change.Value)
		}
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	if !maps.Equal(withheld, m.withheld) {
		m.withheld = withheld
		m.touch(m.clock.next(), topic{kind: topicTags})
	}

	if !update.Full && len(update.Changes) == 0 {
		return
	}

	m.storeInstances(fresh, instances)

	for name := range m.nodes {
		if len(m.members(nodeTopic(name))) == 0 {
			nodes.items[name] = client.Item{}
		}
	}

	m.storeNodes(nodes)

	// A remote mirror is neither saved nor used during outages.
	clear(m.unsavedInstances)
	clear(m.unsavedNodes)
	clear(m.departed)
}

// listedInstanceItem returns a change in the form of a local watch.
func listedInstanceItem(change peers.ListingChange) client.Item {
	key := change.Key
	parts := []string{key.Service.Namespace, key.Service.Name, key.Node, key.ID}
	item := client.Item{Name: key.String(), Ref: client.Ref{Kind: client.KindInstance, Parts: parts}}

	if listed := change.Value; listed != nil { // it was decoded from JSON, so it can be encoded
		item.Spec, _ = json.Marshal(listed.Instance)
		item.Status, _ = json.Marshal(client.InstanceStatus{InstanceStatus: listed.Status, Stale: listed.Stale, Down: listed.Down})
	}

	return item
}

// listedNodeItem returns an instance's node in the form of a local watch.
func listedNodeItem(listed *peers.ListedInstance) (item client.Item) {
	state := client.NodeStatus{NodeStatus: catalog.NodeStatus{Address: listed.Instance.MeshAddress}, State: "connected"}
	if listed.Stale {
		state.State = "stale"
	}

	item.Spec, _ = json.Marshal(listed.Node) // it was decoded from JSON
	item.Status, _ = json.Marshal(state)

	return item
}
