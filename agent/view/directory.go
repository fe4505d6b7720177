package view

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/meshd/meshd/catalog"
)

// itemRanges is the only item in the Addresses topic that is not an address.
const itemRanges = "ranges"

// Addresses is the topic for the virtual addresses of all services.
func Addresses() Topic { return Topic{Kind: "addresses"} }

// Instances is the topic for a service that was looked up on this host. It has the same items as Upstream if any service on the
// host may call it.
func Instances(service catalog.Name) Topic { return Topic{Kind: "instances", Name: service.String()} }

// Bridged is like Instances, but is also open to a node that may run the service. A bridge needs the instances before it
// knows their callers.
func Bridged(service catalog.Name) Topic {
	return Topic{Kind: "instances", Name: service.String(), Source: service.String()}
}

// Directory holds the virtual addresses of all services that have ports, of their subsets, and of imported services. It is
// immutable, and snapshots share it until it changes. A nil Directory is empty.
type Directory struct {
	ranges catalog.VirtualRanges
	items  map[string][]byte

	index      sync.Once
	services   map[[4]byte]string // the keys of items
	selectors  map[catalog.Name][]string
	namespaces map[string]bool
	peers      map[string]bool
}

// Directory returns the content of the Addresses topic.
func (s *Snapshot) Directory() *Directory { return s.directory }

// newDirectory returns nil if the items have no ranges.
func newDirectory(items map[string][]byte) *Directory {
	d := &Directory{items: items}
	if json.Unmarshal(items[itemRanges], &d.ranges) != nil || !d.ranges.IPv4.Addr().Is4() || d.ranges.IPv6.Bits() != 96 {
		return nil
	}
	return d
}

// renewDirectory rebuilds the directory after the topic changes. A just-restored server sends an empty topic, in
// which case the previous addresses are kept.
func (s *Snapshot) renewDirectory() {
	if d := newDirectory(s.topics.get(Addresses()).items); d != nil {
		s.directory = d
	}
}

// Ranges returns the virtual address ranges, or false if no server has sent them yet.
func (d *Directory) Ranges() (catalog.VirtualRanges, bool) {
	if d == nil {
		return catalog.VirtualRanges{}, false
	}
	return d.ranges, true
}

// Addresses returns the virtual addresses of a service.
func (d *Directory) Addresses(service catalog.Name) (v4, v6 netip.Addr, ok bool) {
	return d.SelectedAddresses(service, "")
}

// SelectedAddresses returns the virtual addresses of a subset or an instance of a service, or of the whole service if selector is empty.
func (d *Directory) SelectedAddresses(service catalog.Name, selector string) (v4, v6 netip.Addr, ok bool) {
	key := service.String()
	if selector != "" {
		key += "/" + selector
	}
	return d.addresses(key)
}

// AddressesIn returns the virtual addresses of a service in a peer mesh, or in this mesh if peer is empty.
func (d *Directory) AddressesIn(peer string, service catalog.Name) (v4, v6 netip.Addr, ok bool) {
	return d.addresses(catalog.WithPeer(peer, service.String()))
}

func (d *Directory) addresses(key string) (v4, v6 netip.Addr, ok bool) {
	if d == nil {
		return v4, v6, false
	}
	if v4, ok = d.address(key); !ok {
		return netip.Addr{}, v6, false
	}
	return v4, d.ranges.To6(v4), true
}

func (d *Directory) address(key string) (netip.Addr, bool) {
	a, err := netip.ParseAddr(strings.Trim(string(d.items[key]), `"`))
	return a, err == nil && d.ranges.IPv4.Contains(a)
}

// An Owner is what a virtual address leads to.
type Owner struct {
	Service catalog.Name
	// Selector names one of the service's subsets or instances. It is empty for the whole service.
	Selector string
	// Peer is the peer mesh that exports the service. It is empty for this mesh.
	Peer string
}

// Owner returns what a virtual address of either family leads to.
func (d *Directory) Owner(address netip.Addr) (Owner, bool) {
	if d == nil || !d.ranges.Contains(address) {
		return Owner{}, false
	}
	d.index.Do(d.makeIndex)
	return parseOwner(d.services[d.ranges.To4(address).As4()])
}

// parseOwner parses the key of an item: [PEER:]NAMESPACE/SERVICE[/SELECTOR].
func parseOwner(key string) (o Owner, ok bool) {
	if o.Peer, key = catalog.CutPeer(key); strings.Count(key, "/") == 2 {
		last := strings.LastIndexByte(key, '/')
		key, o.Selector = key[:last], key[last+1:]
	}
	var err error
	o.Service, err = catalog.ParseName(key)
	return o, err == nil
}

// Selectors returns the sorted names of a service's subsets and instances that have virtual addresses. The caller must not modify them.
func (d *Directory) Selectors(service catalog.Name) []string {
	if d == nil {
		return nil
	}
	d.index.Do(d.makeIndex)
	return d.selectors[service]
}

// Services returns the sorted services of a namespace.
func (d *Directory) Services(namespace string) (all []catalog.Name) {
	if d == nil {
		return nil
	}
	for key := range d.items {
		if o, ok := parseOwner(key); ok && key != itemRanges && o == (Owner{Service: o.Service}) && o.Service.Namespace == namespace {
			all = append(all, o.Service)
		}
	}
	slices.SortFunc(all, catalog.Name.Compare)
	return all
}

// HasNamespace reports whether a service of the namespace has an address. A peer mesh's namespace is PEER:NAMESPACE.
func (d *Directory) HasNamespace(namespace string) bool {
	if d == nil {
		return false
	}
	d.index.Do(d.makeIndex)
	return d.namespaces[namespace]
}

// HasPeer reports whether a service of the peer mesh has an address.
func (d *Directory) HasPeer(peer string) bool {
	if d == nil {
		return false
	}
	d.index.Do(d.makeIndex)
	return d.peers[peer]
}

func (d *Directory) makeIndex() {
	d.services, d.namespaces = make(map[[4]byte]string, len(d.items)), map[string]bool{}
	d.selectors, d.peers = map[catalog.Name][]string{}, map[string]bool{}
	for key := range d.items {
		if a, ok := d.address(key); ok {
			namespace, _, _ := strings.Cut(key, "/")
			d.services[a.As4()], d.namespaces[namespace] = key, true
			if o, ok := parseOwner(key); ok && o.Selector != "" {
				d.selectors[o.Service] = append(d.selectors[o.Service], o.Selector)
			} else if o.Peer != "" {
				d.peers[o.Peer] = true
			}
		}
	}
	for _, selectors := range d.selectors {
		slices.Sort(selectors)
	}
}

// directoryFile is separate from cacheFile, because it is as large as the mesh and rarely changes. They share the journal.
const directoryFile = "addresses.json"

// loadDirectory returns the Directory of the last checkpoint, or nil if there is none.
func (v *View) loadDirectory() *Directory {
	var items map[string][]byte
	data, err := v.cfg.Dir.Read(directoryFile)
	if err == nil {
		err = json.Unmarshal(data, &items)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		v.cfg.Log.Error("ignoring the cached virtual addresses; this host has none until it reaches a server", slog.Any("error", err))
	}
	return newDirectory(items)
}

// changesSince returns the items that differ from an earlier Directory, as a journal entry has them. Neither may be nil.
func (d *Directory) changesSince(before *Directory) (changed []cachedItem) {
	for key := range differingKeys(before.items, d.items, bytes.Equal) {
		changed = append(changed, cachedItem{Key: key, JSON: d.items[key]})
	}
	return changed
}

// with returns the Directory after some changes. A nil Directory stays nil, because they would be only a part of the addresses.
func (d *Directory) with(changed []cachedItem) *Directory {
	if d == nil || len(changed) == 0 {
		return d
	}

	items := maps.Clone(d.items)
	applyItems(items, changed)

	return newDirectory(items)
}

func (v *View) saveDirectory(d *Directory) (err error) {
	var data []byte
	if d == v.savedDirectory {
		return nil
	} else if d == nil {
		err = v.cfg.Dir.Remove(directoryFile)
	} else if data, err = json.Marshal(d.items); err == nil {
		err = v.cfg.Dir.Write(directoryFile, data)
	}
	if err == nil {
		v.savedDirectory = d
	}
	return err
}
