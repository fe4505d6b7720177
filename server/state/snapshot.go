package state

import (
	"iter"
	"slices"
	"strings"

	iradix "github.com/hashicorp/go-immutable-radix/v2"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/store"
)

// Snapshot is the whole state at one position. It is immutable and safe for
// concurrent use; taking one costs nothing. Read it with the tables:
//
//	node, ok := state.Nodes.Get(snapshot, "vm-a")
//	for name, service := range state.Services.All(snapshot) { … }
type Snapshot struct {
	position       catalog.Position
	serial         uint64            // number of snapshots that this State published earlier
	tree           *iradix.Tree[any] // full key, or index key, to *entry
	counts         []int             // records per table
	access         *acl.Book         // of Policies and Roles
	tombstoneIndex tombstoneIndex    // of Tombstones
	superseded     chan struct{}     // closed when a newer snapshot was published
}

// Problem is a stored record that this server cannot decode. The record is left unchanged.
type Problem struct {
	Key      string // in the store
	Revision uint64
	Err      error
}

// Index prefixes begin with a byte that no stored key can hold.
const (
	indexNode    = "\x00on"
	indexTrouble = "\x00trouble"
	indexAbout   = "\x00about"
	indexVirtual = "\x00virtual"
	indexSource  = "\x00from"
	indexTarget  = "\x00ref"
	indexEgress  = "\x00egress"
	indexProblem = "\x00problem/"
)

func newSnapshot(position store.Position) *Snapshot {
	return &Snapshot{
		position:   catalog.Position(position),
		tree:       iradix.New[any](),
		counts:     make([]int, len(tables)),
		access:     acl.NewBook(nil, nil),
		superseded: make(chan struct{}),
	}
}

// Position returns the snapshot's position in the store. The zero Position precedes the first snapshot.
func (s *Snapshot) Position() catalog.Position { return s.position }

// InstancesOf yields the instances of one service in the order of their IDs, except those that are excluded from the mesh.
func (s *Snapshot) InstancesOf(service catalog.Name) iter.Seq2[catalog.InstanceKey, Record[catalog.Instance]] {
	return func(yield func(catalog.InstanceKey, Record[catalog.Instance]) bool) {
		for key, rec := range RegisteredInstances(s, service) {
			if !rec.Value.Tenancy.Excluded && !yield(key, rec) {
				return
			}
		}
	}
}

// InstancesOn yields the instances that a node has registered, by service and ID.
// An instance whose record can't be read belongs to no node.
func (s *Snapshot) InstancesOn(node string) iter.Seq2[catalog.InstanceKey, Record[catalog.Instance]] {
	return tableImpl(Instances).under(s, joinPath(indexNode, node)+"/")
}

// TroubledBy yields the nodes that report a problem with a service, sorted by name.
func (s *Snapshot) TroubledBy(service catalog.Name) iter.Seq2[string, Record[catalog.NodeStatus]] {
	return tableImpl(NodeStatuses).under(s, joinPath(indexTrouble, service.Namespace, service.Name)+"/")
}

// ReportingOn yields the nodes whose agents have reported a problem with another node, sorted by name.
func (s *Snapshot) ReportingOn(node string) iter.Seq2[string, Record[catalog.Node]] {
	return func(yield func(string, Record[catalog.Node]) bool) {
		for name := range tableImpl(NodeStatuses).under(s, joinPath(indexAbout, node)+"/") {
			if rec, ok := Nodes.Get(s, name); ok && !yield(name, rec) {
				return
			}
		}
	}
}

// Runs reports whether an instance of the service is registered on the node, and not excluded from the mesh.
func (s *Snapshot) Runs(node string, service catalog.Name) bool {
	for _, rec := range tableImpl(Instances).under(s, joinPath(indexNode, node, service.Namespace, service.Name)+"/") {
		if !rec.Value.Tenancy.Excluded {
			return true
		}
	}
	return false
}

// FeatureLevel returns the highest level that the cluster has used. It is never less than catalog.MinFeatureLevel.
func (s *Snapshot) FeatureLevel() int {
	cluster, _ := Clusters.Get(s, Singleton{})

	return max(catalog.MinFeatureLevel, cluster.Value.FeatureLevel)
}

// ClusterID returns the cluster's ID, or "" if there is no cluster record.
func (s *Snapshot) ClusterID() string {
	if c, ok := Clusters.Get(s, Singleton{}); ok && c.Err == nil {
		return c.Value.ID()
	}
	return ""
}

// Problems yields the records that can't be read, in the order of their keys.
func (s *Snapshot) Problems() iter.Seq[Problem] { return s.problems("") }

func (s *Snapshot) problems(prefix string) iter.Seq[Problem] {
	return func(yield func(Problem) bool) {
		it := s.tree.Root().Iterator()
		it.SeekPrefix([]byte(indexProblem + prefix))
		for _, value, ok := it.Next(); ok; _, value, ok = it.Next() {
			if p, is := value.(Problem); is && !yield(p) {
				return
			}
		}
	}
}

// apply returns the snapshot after batch, the keys that it touched, and what it
// could not read. Its cost grows with the batch, not with the state.
func (s *Snapshot) apply(batch store.Batch) (*Snapshot, []Change, []Problem) {
	base := s
	if batch.Reset {
		base = newSnapshot(batch.To)
	}
	next := &Snapshot{
		position:       catalog.Position(batch.To),
		serial:         s.serial + 1,
		counts:         append([]int(nil), base.counts...),
		access:         base.access,
		tombstoneIndex: base.tombstoneIndex,
		superseded:     make(chan struct{}),
	}
	txn := base.tree.Txn()
	changes := make([]Change, 0, len(batch.Puts)+len(batch.Deletes))
	var problems []Problem
	var used usageDelta
	for _, key := range batch.Deletes {
		old, _ := txn.Get([]byte(key))
		used.replace(key, old, nil)
		changes = next.remove(txn, key, changes)
	}
	for _, pair := range batch.Puts {
		kind, _, _ := strings.Cut(pair.Key, "/")
		table, index := tableOf(Kind(kind))
		if table == nil {
			continue // from a newer version; the feature level prevents writes that would matter
		}
		value, key, also, err := table.load(pair.Key, pair.Value, pair.ModRevision)
		if err != nil {
			p := Problem{Key: pair.Key, Revision: pair.ModRevision, Err: err}
			problems = append(problems, p)
			txn.Insert([]byte(indexProblem+pair.Key), p)
		} else {
			txn.Delete([]byte(indexProblem + pair.Key))
		}
		if value == nil { // the key is unreadable, and always was
			changes = append(changes, Change{Kind: table.Kind()})
			continue
		}
		old, had := txn.Insert([]byte(pair.Key), value)
		if used.replace(pair.Key, old, value); had {
			for _, k := range table.indexes(old) {
				txn.Delete([]byte(k))
			}
		} else {
			next.counts[index]++
		}
		for _, k := range also {
			txn.Insert([]byte(k), value)
		}
		changes = append(changes, Change{Kind: table.Kind(), key: key})
	}
	used.applyTo(txn)
	next.tree = txn.Commit()
	tombstonesChanged := slices.ContainsFunc(changes, func(c Change) bool { return c.Kind == Tombstones.Kind() })
	if tombstonesChanged {
		next.tombstoneIndex = indexTombstones(next)
	}
	if tombstonesChanged || slices.ContainsFunc(changes, func(c Change) bool { return c.Kind == Policies.Kind() || c.Kind == Roles.Kind() }) {
		next.access = bookOf(next)
	}
	return next, changes, problems
}

// Access returns the compiled access policies and roles. Snapshots share the result until those change. An unreadable record grants nothing.
func (s *Snapshot) Access() *acl.Book { return s.access }

func bookOf(s *Snapshot) *acl.Book {
	var policies []catalog.Policy
	for _, rec := range Policies.All(s) {
		if rec.Err == nil {
			policies = append(policies, rec.Value)
		}
	}
	var roles []catalog.Role
	for _, rec := range Roles.All(s) {
		if rec.Err == nil {
			roles = append(roles, rec.Value)
		}
	}
	return acl.NewBook(policies, roles)
}

// remove deletes a key, its problem and its index entries from txn, and appends the change to changes.
func (s *Snapshot) remove(txn *iradix.Txn[any], key string, changes []Change) []Change {
	txn.Delete([]byte(indexProblem + key))
	old, had := txn.Delete([]byte(key))
	kind, _, _ := strings.Cut(key, "/")
	table, index := tableOf(Kind(kind))
	if table == nil {
		return changes
	}
	if had {
		s.counts[index]--
		for _, k := range table.indexes(old) {
			txn.Delete([]byte(k))
		}
	}
	_, decoded, _, _ := table.load(key, nil, 0)
	return append(changes, Change{Kind: table.Kind(), key: decoded})
}

func (s *Snapshot) snapshot() *Snapshot { return s }

func (s *Snapshot) lookup(key string) any {
	value, _ := s.tree.Get([]byte(key))
	return value
}

// stored returns the bytes and the revision under a full key.
func (s *Snapshot) stored(key string) (raw []byte, revision uint64, exists bool) {
	e, exists := s.lookup(key).(interface{ pair() ([]byte, uint64) })
	if !exists {
		return nil, 0, false
	}
	raw, revision = e.pair()
	return raw, revision, true
}

func (e *entry[K, V]) pair() (raw []byte, revision uint64) { return e.Raw, e.Revision }

// NodesOf returns the nodes that run a service. If its name is "*", it returns the nodes that have any instance in its namespace.
func NodesOf(snapshot *Snapshot, service catalog.Name) map[string]bool {
	nodes := make(map[string]bool)

	if service.Name == anyName {
		for node := range snapshot.children(indexNode + "/") {
			for key := range tableImpl(Instances).under(snapshot, node+encodeSegment(service.Namespace)+"/") {
				nodes[key.Node] = true
				break
			}
		}

		return nodes
	}

	for key := range snapshot.InstancesOf(service) {
		nodes[key.Node] = true
	}
	return nodes
}

// Leaseholders returns the servers that hold at least one node's lease.
func Leaseholders(snapshot *Snapshot) map[string]bool {
	out := map[string]bool{}
	for _, rec := range Leases.All(snapshot) {
		if rec.Err == nil && !rec.Value.Lost {
			out[rec.Value.Server] = true
		}
	}
	return out
}
