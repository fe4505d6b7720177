package consulapi

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A handle is a value by which a request can refer to instances on this host, in any namespace.
type handle struct {
	kind  handleKind
	value string
}

type handleKind int

const (
	byID            handleKind = iota // the Consul service ID
	byName                            // the listed service, as a qualified name
	byCheck                           // a check's ID or name
	byClaim                           // see catalog.Claim.At
	byNodeCheckCopy                   // has no value; see consul.NodeCheckName
)

// A hosted is an instance on this host, from any source. It is immutable, except for located.
type hosted struct {
	source.Service

	key string // see source.Key
	id  string // the Consul service ID
	// instance has the listing of a service file, and no mesh address.
	instance *instance
	handles  []handle
	located  atomic.Pointer[locatedService]
}

func newHosted(node string, one source.Service) *hosted {
	d := one.Definition.WithDefaults()

	spec := d.Instance(node, "")
	spec.Listing = consul.FileListing(one.Definition)

	h := &hosted{Service: one, key: source.Key(d), instance: localInstance(spec)}
	h.id = h.instance.serviceID()

	add := func(kind handleKind, value string) { h.handles = append(h.handles, handle{kind, value}) }

	if one.Registration != nil {
		listed := consul.ListedOf(one.Listing)
		h.id = listed.ID

		for _, c := range listed.Checks {
			add(byCheck, c.ID)
		}
	}

	add(byID, h.id)
	add(byName, h.instance.listedRef().String())
	add(byCheck, h.instance.checkID(listenCheck))

	var names []string
	for _, c := range d.Checks {
		names = append(names, c.Name)
	}

	for _, c := range one.Checks {
		names = append(names, c.Name)
	}

	for _, name := range names {
		add(byCheck, name)
		add(byCheck, h.instance.checkID(name))

		if strings.HasPrefix(name, "node:") {
			add(byNodeCheckCopy, "")
		}
	}

	for _, c := range one.Definition.Claims() {
		add(byClaim, c.At())
	}

	return h
}

// A hostIndex finds this host's instances, including those that are excluded from the mesh. Each call first applies
// the changes since the previous one. It is safe for concurrent use.
type hostIndex struct {
	host *Host

	mu       sync.Mutex
	snapshot *source.Snapshot
	services []source.Service // the snapshot's
	byKey    map[string]*hosted
	byHandle map[handle]map[*hosted]struct{}
}

func newHostIndex(host *Host) *hostIndex {
	return &hostIndex{host: host, byKey: map[string]*hosted{}, byHandle: map[handle]map[*hosted]struct{}{}}
}

// all returns every instance, sorted by key.
func (x *hostIndex) all() []*hosted {
	x.mu.Lock()
	defer x.mu.Unlock()

	x.update()

	return slices.SortedFunc(maps.Values(x.byKey), compareHosted)
}

// find returns the instances that have any of the handles, sorted by key.
func (x *hostIndex) find(handles ...handle) (found []*hosted) {
	x.mu.Lock()
	defer x.mu.Unlock()

	x.update()

	for _, one := range handles {
		found = slices.AppendSeq(found, maps.Keys(x.byHandle[one]))
	}

	slices.SortFunc(found, compareHosted)

	return slices.Compact(found)
}

func compareHosted(a, b *hosted) int { return cmp.Compare(a.key, b.key) }

// update requires x.mu.
func (x *hostIndex) update() {
	current := x.host.Services().Snapshot()
	if current == x.snapshot {
		return
	}

	before := x.services
	x.snapshot, x.services = current, current.WithExcluded().Services

	compare := func(a, b *source.Service) int { return cmp.Compare(source.Key(a.Definition), source.Key(b.Definition)) }

	for old, one := range listdiff.Sorted(before, x.services, compare) {
		if old != nil {
			x.remove(x.byKey[source.Key(old.Definition)])
		}

		if one != nil {
			x.add(newHosted(x.host.Node, *one))
		}
	}
}

func (x *hostIndex) add(h *hosted) {
	x.byKey[h.key] = h

	for _, one := range h.handles {
		if x.byHandle[one] == nil {
			x.byHandle[one] = map[*hosted]struct{}{}
		}

		x.byHandle[one][h] = struct{}{}
	}
}

func (x *hostIndex) remove(h *hosted) {
	delete(x.byKey, h.key)

	for _, one := range h.handles {
		delete(x.byHandle[one], h)

		if len(x.byHandle[one]) == 0 {
			delete(x.byHandle, one)
		}
	}
}
