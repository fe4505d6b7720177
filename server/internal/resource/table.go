package resource

import (
	"bytes"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// A Collection is one kind of resource as routes and apply see it, without its types.
type Collection interface {
	// Kind returns the kind of its resources.
	Kind() client.Kind
	// Spec returns an empty spec, for the OpenAPI document.
	Spec() any
	// Labeled reports whether resources of the kind have labels.
	Labeled() bool
	// Page returns up to limit items following the one that after names (nil starts at the beginning), and whether there are more.
	Page(s *state.Snapshot, sel Selection, after []string, limit int) (items []client.Item, more bool, err error)
	// Follow returns a follower that computes a watch's updates.
	Follow(Selection) Follower
	// Get returns a resource, or nil if it doesn't exist.
	Get(*state.Snapshot, client.Ref) (*client.Item, error)
	// stored returns the bytes of a spec, nil if there is none.
	stored(state.Reader, client.Ref) []byte
	// similar returns the names of the resources that the caller may read, and that a missing one may have been meant to be.
	similar(*state.Snapshot, Caller, client.Ref) []string
	// specs yields the name and decoded spec of each resource that the caller may read.
	specs(*state.Snapshot, Caller) iter.Seq2[string, any]
	// Measure returns the regular expressions of a spec that is not validated yet.
	Measure(raw []byte) Expressions
	// Decode reads and validates a spec.
	Decode(raw []byte) (Resource, error)
	// ScopeOf returns a resource's authorization scope.
	ScopeOf(client.Ref) (acl.Request, error)
	// leftIn returns a conflict if a namespace still has a resource of the kind.
	leftIn(tx *state.Tx, namespace string) error
	// remove deletes the resource if it has the given revision, and returns warnings about what is lost with it.
	remove(tx *state.Tx, c Caller, ref client.Ref, revision uint64) (client.Change, []string, error)
}

// A Resource is one decoded spec that is about to be written.
type Resource interface {
	// Ref returns its kind and name.
	Ref() client.Ref
	// path is its key in the store.
	path() string
	// decoded returns its spec.
	decoded() any
	// Scope returns its authorization scope.
	Scope() acl.Request
	// same returns the result of a no-op write if s already holds an identical spec.
	same(s *state.Snapshot) (client.Change, bool)
	// revision returns the stored resource's revision, or 0 if it doesn't exist.
	revision(s *state.Snapshot) uint64
	// write stores the spec on behalf of who if the stored resource has the given revision. It returns the change and any warnings.
	write(tx *state.Tx, who acl.Identity, revision uint64) (client.Change, []string, error)
}

// A table is a collection over a table of the state. Most kinds start from byName or inNamespace,
// and set the hooks that they need.
type table[K comparable, V interface{ Validate() error }] struct {
	name  client.Kind
	table state.Table[K, V]
	// key converts the parts of a Ref, whose count is already checked, to a key. parts is its inverse.
	key   func(parts []string) (K, error)
	parts func(K) []string
	// keyOf returns the key of a spec.
	keyOf func(V) (K, error)
	// show returns a resource's display name.
	show func(K) string
	// scope returns a key's authorization scope.
	scope func(K) acl.Request
	// namespace returns the namespace that a resource belongs to. It must exist for a write, and can't be
	// deleted before the resource. It is the first part of the key. Nil: the kind has none, or checks that itself.
	namespace func(K) string
	// status returns a resource's runtime status. It may be nil.
	status func(*state.Snapshot, K) any
	// touched returns the resources whose status may be affected by a change in another table. It may be nil.
	touched func(*state.Snapshot, state.Change) []K
	// unsettled reports whether a change may affect resources that touched can't identify, because it removed the source of their status. It
	// may be nil.
	unsettled func(state.Change) bool
	// onNode yields the resources on a node, in key order. Only instances have it.
	onNode func(*state.Snapshot, string) iter.Seq2[K, state.Record[V]]
	// referring yields the resources that refer to a target, in key order. It is nil if lists of the kind have no such filter.
	referring func(*state.Snapshot, state.Target) iter.Seq2[K, state.Record[V]]
	// labels returns a spec's labels. It is nil if the kind has none.
	labels func(V) map[string]string
	// beforeWrite checks a write, inside its transaction, against the rest of the state and the writer's permissions.
	beforeWrite func(*state.Tx, acl.Identity, K, V) ([]string, error)
	// beforeRemove does the same for a deletion.
	beforeRemove func(*state.Tx, K) error
	// removeHidden deletes what remains of a resource that has no record, and reports whether anything did. It may be nil, and
	// otherwise requires lost.
	removeHidden func(*state.Tx, K) (bool, error)
	// lost warns about what is lost along with a deleted resource. It may be nil.
	lost func(*state.Tx, K) []string
	// implicit reports whether the servers maintain a resource because no user has written it. declare records a write to such a resource,
	// even one that changes nothing. release may handle a deletion without removing a record. Either all three are nil, or none.
	implicit func(state.Reader, K) bool
	declare  func(*state.Tx, K)
	release  func(*state.Tx, K) (done bool, warnings []string, err error)
	// builtin returns the specs that always exist and are not stored. It may be nil.
	builtin func() []V
	// readOnly, if set, prevents users from writing these resources, and explains how they are created instead.
	readOnly string
}

// byName returns the table of a kind whose resources have a name and no namespace.
func byName[V interface{ Validate() error }](kind client.Kind, stored state.Table[string, V], name func(V) string) *table[string, V] {
	return &table[string, V]{
		name: kind, table: stored,
		key:   func(parts []string) (string, error) { return parts[0], catalog.CheckLabel(parts[0]) },
		parts: func(name string) []string { return []string{name} },
		keyOf: func(v V) (string, error) { return name(v), nil },
		show:  func(name string) string { return name },
		scope: NamedScope,
	}
}

// A namespacedSpec is the spec of a resource that has a namespace and a name.
type namespacedSpec interface {
	Validate() error
	Ref() catalog.Name
}

// inNamespace returns the table of a kind whose resources have a namespace and a name.
func inNamespace[V namespacedSpec](kind client.Kind, stored state.Table[catalog.Name, V]) *table[catalog.Name, V] {
	return &table[catalog.Name, V]{
		name: kind, table: stored,
		key:       func(parts []string) (catalog.Name, error) { return catalog.ParseName(parts[0] + "/" + parts[1]) },
		parts:     serviceParts,
		keyOf:     func(v V) (catalog.Name, error) { return v.Ref(), nil },
		show:      catalog.Name.Short,
		scope:     ServiceScope,
		namespace: func(k catalog.Name) string { return k.Namespace },
	}
}

// NamedScope returns the scope of a resource that has a name but no namespace.
func NamedScope(name string) acl.Request { return acl.Request{Name: name} }

func (t *table[K, V]) Kind() client.Kind { return t.name }

func (t *table[K, V]) Labeled() bool { return t.labels != nil }

func (t *table[K, V]) Spec() any {
	var v V
	return v
}

func (t *table[K, V]) ref(k K) client.Ref { return client.Ref{Kind: t.name, Parts: t.parts(k)} }

var errParts = errors.New("the name has the wrong number of parts")

func (t *table[K, V]) parse(parts []string) (k K, err error) {
	want, n := len(t.name.Parts()), len(parts)
	if n == want+1 && t.name == client.KindIntention {
		n-- // the trust domain of the source
	}
	if n != want {
		return k, fmt.Errorf("%w: got %d, expected %d", errParts, n, want)
	}
	return t.key(parts)
}

func (t *table[K, V]) parseRef(r client.Ref) (K, error) {
	k, err := t.parse(r.Parts)
	if err != nil {
		return k, apierr.BadField("path", "%v", err)
	}
	return k, nil
}

func (t *table[K, V]) ScopeOf(r client.Ref) (acl.Request, error) {
	k, err := t.parseRef(r)
	if err != nil {
		return acl.Request{}, err
	}
	return t.scope(k), nil
}

func (t *table[K, V]) item(s *state.Snapshot, k K, rec state.Record[V]) client.Item {
	i := client.Item{Kind: t.name, Name: t.show(k), Ref: t.ref(k), Revision: rec.Revision, Spec: rec.Raw}
	if rec.Err != nil && !jsontext.Value(rec.Raw).IsValid() {
		i.Spec = []byte("null") // corrupt; already logged
	}
	if t.status != nil {
		i.Status, _ = json.Marshal(t.status(s, k)) // our own struct always marshals
	}
	return i
}

func (t *table[K, V]) Get(s *state.Snapshot, ref client.Ref) (*client.Item, error) {
	k, err := t.parseRef(ref)
	if err != nil {
		return nil, err
	}
	if rec, ok := t.table.Get(s, k); ok {
		i := t.item(s, k, rec)
		return &i, nil
	}
	for _, i := range t.builtins(Selection{}) {
		if slices.Equal(i.Ref.Parts, t.parts(k)) {
			return &i, nil
		}
	}
	return nil, nil
}

func (t *table[K, V]) stored(r state.Reader, ref client.Ref) []byte {
	k, err := t.parseRef(ref)
	if err != nil {
		return nil
	}
	rec, _ := t.table.Get(r, k)
	return rec.Raw
}

// builtins returns the selected built-in resources. They precede stored ones, keep their own order, and have revision 0.
func (t *table[K, V]) builtins(sel Selection) []client.Item {
	items := []client.Item{}
	if t.builtin == nil {
		return items
	}
	for _, v := range t.builtin() {
		k, err := t.keyOf(v)
		if err != nil || !t.selected(sel, k, v) {
			continue
		}
		raw, _ := json.Marshal(v) // our own struct always marshals
		items = append(items, client.Item{Kind: t.name, Name: t.show(k), Ref: t.ref(k), Spec: raw})
	}
	return items
}

// notBuiltin rejects changes to built-in resources.
func (t *table[K, V]) notBuiltin(k K) error {
	if !slices.ContainsFunc(t.builtins(Selection{}), func(i client.Item) bool { return slices.Equal(i.Ref.Parts, t.parts(k)) }) {
		return nil
	}
	return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("%s %s is built in and cannot be changed", t.name, t.show(k)), Next: "create your own under a different name"}
}

func (t *table[K, V]) Page(s *state.Snapshot, sel Selection, after []string, limit int) ([]client.Item, bool, error) {
	var last *K
	items := t.builtins(sel)
	if after != nil {
		k, err := t.parse(after)
		if err != nil {
			return nil, false, apierr.BadField("continue", "must be the continue value from the previous page: %v", err)
		}
		if i := slices.IndexFunc(items, func(i client.Item) bool { return slices.Equal(i.Ref.Parts, after) }); i >= 0 {
			items = items[i+1:]
		} else {
			last, items = &k, items[:0]
		}
	}
	if limit >= 0 && len(items) > limit {
		return items[:limit], true, nil
	}
	for k, rec := range t.candidates(s, sel, last) {
		if !t.selected(sel, k, rec.Value) {
			continue
		}
		if len(items) == limit {
			return items, true, nil
		}
		items = append(items, t.item(s, k, rec))
	}
	return items, false, nil
}

// candidates yields the records that an index can't rule out for a selection, in key order. It starts after a key, unless that is nil.
func (t *table[K, V]) candidates(s *state.Snapshot, sel Selection, after *K) iter.Seq2[K, state.Record[V]] {
	var indexed iter.Seq2[K, state.Record[V]]

	switch {
	case sel.Node != "":
		indexed = t.onNode(s, sel.Node)
	case sel.RefersTo != state.Target{}:
		indexed = t.referring(s, sel.RefersTo)
	default:
		return t.table.Select(s, state.Range[K]{Namespaced: len(t.name.Parts()) > 1, Namespace: sel.Namespace, Prefix: sel.Prefix, After: after})
	}

	return func(yield func(K, state.Record[V]) bool) {
		for k, rec := range indexed {
			if (after == nil || t.table.Path(k) > t.table.Path(*after)) && !yield(k, rec) {
				return
			}
		}
	}
}

func (t *table[K, V]) similar(s *state.Snapshot, c Caller, ref client.Ref) (names []string) {
	k, err := t.parseRef(ref)
	if err != nil {
		return nil
	}

	readable := func(what acl.Request) bool { return c.may(acl.Read, ACLResource(t.name), what) }
	for _, item := range t.builtins(Selection{May: readable}) {
		names = append(names, item.Name)
	}
	for _, other := range t.table.Near(s, k) {
		if readable(t.scope(other)) {
			names = append(names, t.show(other))
		}
	}

	return names
}

func (t *table[K, V]) selected(sel Selection, k K, v V) bool {
	if sel.May != nil && !sel.May(t.scope(k)) {
		return false
	}
	parts := t.parts(k)
	if sel.Namespace != "" && parts[0] != sel.Namespace || sel.Node != "" && parts[2] != sel.Node {
		return false
	}
	if !strings.HasPrefix(parts[min(1, len(t.name.Parts())-1)], sel.Prefix) {
		return false
	}
	for _, l := range sel.Labels {
		if value, ok := t.labels(v)[l.Name]; !ok || !l.Any && value != l.Value {
			return false
		}
	}
	return true
}

func (t *table[K, V]) Measure(raw []byte) Expressions {
	if mayHaveExpressions(raw) { // a quoted port, which Decode accepts, would hide the expressions that follow it
		raw, _ = manifest.CanonicalJSON(raw, reflect.TypeFor[V]())
	}

	_, found := peekExpressions[V](raw)
	return found
}

func (t *table[K, V]) Decode(raw []byte) (Resource, error) {
	if t.readOnly != "" {
		return nil, &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("%s cannot be written: %s", t.name.Collection(), t.readOnly)}
	}
	v, found := peekExpressions[V](raw)
	if found.OverLimit == nil { // otherwise write decides, because it knows the stored spec
		v = *new(V)
		if err := Decode(string(t.name), raw, &v); err != nil { // also calls Validate
			if canonical, changed := manifest.CanonicalJSON(raw, reflect.TypeFor[V]()); changed {
				return t.Decode(canonical) // Ansible sends manifests as they were written
			}
			return nil, err
		}
	}
	return t.resource(v, raw, found)
}

func (t *table[K, V]) resource(v V, raw []byte, found Expressions) (Resource, error) {
	k, err := t.keyOf(v)
	if err != nil {
		return nil, apierr.Invalid(string(t.name), err)
	}
	return &spec[K, V]{table: t, key: k, value: v, raw: bytes.Clone(raw), expressions: found}, nil
}

func (t *table[K, V]) leftIn(tx *state.Tx, namespace string) error {
	if t.namespace == nil {
		return nil
	}
	for k := range t.table.Select(tx, state.Range[K]{Namespace: namespace}) {
		if _, still := t.table.Get(tx, k); still { // not deleted in this transaction
			return &client.Error{
				Code: client.CodeConflict, Message: fmt.Sprintf("namespace %s still has %s %v", namespace, t.name, k), Next: "delete its " + t.name.Collection() + " first",
			}
		}
	}
	return nil
}

func (t *table[K, V]) remove(tx *state.Tx, c Caller, ref client.Ref, revision uint64) (client.Change, []string, error) {
	change := client.Change{Kind: t.name, Change: client.ChangeDeleted}
	k, err := t.parseRef(ref)
	if err != nil {
		return change, nil, err
	}
	change.Name = t.show(k)
	if t.readOnly != "" {
		return change, nil, &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("%s %s cannot be deleted: %s", t.name, change.Name, t.readOnly)}
	}
	if err := t.notBuiltin(k); err != nil {
		return change, nil, err
	}
	old, ok := t.table.Get(tx, k)
	if !ok && t.name == client.KindService { // it may just have been deleted with its last egress rule
		old, ok = t.table.Get(tx.Snapshot(), k)
	}
	if t.release != nil && (revision == client.AnyRevision || revision == old.Revision) {
		if done, warnings, err := t.release(tx, k); done || err != nil {
			leaveSet(tx, t.ref(k))
			change.Before = old.Raw
			return change, warnings, err
		}
	}
	if !ok && t.removeHidden != nil {
		if removed, err := t.removeHidden(tx, k); removed || err != nil {
			return change, t.lost(tx, k), err
		}
	}
	if !ok {
		return change, nil, apierr.NotFound(t.name, change.Name, t.similar(tx.Snapshot(), c, ref))
	}
	if revision != client.AnyRevision {
		if err := t.table.Expect(tx, k, revision); err != nil {
			return change, nil, err
		}
	}
	if t.beforeRemove != nil {
		if err := t.beforeRemove(tx, k); err != nil {
			return change, nil, err
		}
	}
	var warnings []string
	if t.lost != nil {
		warnings = t.lost(tx, k)
	}
	t.table.Delete(tx, k)
	leaveSet(tx, t.ref(k))
	change.Before = old.Raw
	return change, warnings, nil
}

// A spec is a resource of one table.
type spec[K comparable, V interface{ Validate() error }] struct {
	table *table[K, V]
	key   K
	value V
	raw   []byte
	// If the expressions are over a limit, value has not been validated yet.
	expressions Expressions
}

func (s *spec[K, V]) Ref() client.Ref { return s.table.ref(s.key) }

func (s *spec[K, V]) Scope() acl.Request { return s.table.scope(s.key) }

func (s *spec[K, V]) same(at *state.Snapshot) (client.Change, bool) {
	old, exists := s.table.table.Get(at, s.key)
	return s.changeOf(old), exists && sameJSON(old.Raw, s.raw) && (s.table.implicit == nil || !s.table.implicit(at, s.key))
}

// changeOf describes a write that changes nothing.
func (s *spec[K, V]) changeOf(old state.Record[V]) client.Change {
	return client.Change{
		Kind: s.table.name, Name: s.table.show(s.key), Change: client.ChangeUnchanged, Before: old.Raw, After: s.raw, Revision: old.Revision,
	}
}

func (s *spec[K, V]) revision(at *state.Snapshot) uint64 {
	rec, _ := s.table.table.Get(at, s.key)
	return rec.Revision
}

func (s *spec[K, V]) write(tx *state.Tx, who acl.Identity, revision uint64) (change client.Change, warnings []string, err error) {
	if revision != client.AnyRevision {
		if err := s.table.table.Expect(tx, s.key, revision); err != nil {
			return change, nil, err
		}
	}
	old, found := s.table.table.Get(tx, s.key)
	change = s.changeOf(old)
	if s.table.declare != nil {
		if s.table.implicit(tx.Peek(), s.key) {
			change.Change = client.ChangeUpdated // declaring it is a change, even if the spec stays the same
		}
		s.table.declare(tx, s.key)
	}
	switch {
	case !found:
		change.Change = client.ChangeCreated
	case sameJSON(old.Raw, s.raw):
		return change, nil, nil
	default:
		change.Change = client.ChangeUpdated
	}
	if err := s.table.notBuiltin(s.key); err != nil {
		return change, nil, err
	}
	if err := s.expressions.OverLimit; err != nil {
		if !s.expressions.AllIn(old.Value) {
			return change, nil, apierr.Invalid(fmt.Sprintf("%s %s", change.Kind, change.Name), err)
		}
		if err := Decode(string(change.Kind), s.raw, new(V)); err != nil {
			return change, nil, err
		}
	}
	if s.table.beforeWrite != nil {
		if warnings, err = s.table.beforeWrite(tx, who, s.key, s.value); err != nil {
			return change, nil, err
		}
	}
	if s.table.namespace != nil {
		if err := exists(tx, who, "namespace", s.table.namespace(s.key)); err != nil {
			return change, nil, err
		}
	}
	return change, warnings, s.table.table.PutRaw(tx, s.key, s.raw)
}

// sameJSON reports whether two texts are the same JSON value.
func sameJSON(a, b []byte) bool {
	if bytes.IndexByte(a, '\\') < 0 && bytes.IndexByte(b, '\\') < 0 && sumOfStrings(a) != sumOfStrings(b) {
		return false // fast path for nearly every change
	}
	x, y := jsontext.Value(bytes.Clone(a)), jsontext.Value(bytes.Clone(b))
	return x.Canonicalize() == nil && y.Canonicalize() == nil && bytes.Equal(x, y)
}

// sumOfStrings returns an order-independent checksum of the strings in JSON text that has no escapes.
func sumOfStrings(text []byte) (sum uint32) {
	inside := false
	for part := range bytes.SplitSeq(text, []byte(`"`)) {
		if inside {
			sum += crc32.ChecksumIEEE(part)
		}
		inside = !inside
	}
	return sum
}

// A Selection filters a list or a watch.
type Selection struct {
	Namespace, Prefix string
	Node              string       // only for instances
	RefersTo          state.Target // only for pages of intentions and nodes
	Labels            []LabelFilter
	// May reports whether the caller may read an item. Nil allows everything.
	May func(acl.Request) bool
}

// A LabelFilter selects resources by one label.
type LabelFilter struct {
	Name, Value string
	Any         bool // matches any value
}
