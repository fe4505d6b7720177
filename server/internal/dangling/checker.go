// Package dangling finds the names in resources and service files that refer to nothing, and suggests the nearest existing name.
//
// A Checker works on behalf of one reader. It neither checks nor suggests a name that the reader may not read, so its findings are the
// same whether or not such a name exists. Findings are advice: they never reject a write or raise an alert. References whose target was
// deleted are left to the tombstones of package state.
package dangling

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// maxComparisons limits how many pairs of names a Checker compares. After that, it reports missing names without suggestions.
const maxComparisons = 250_000

// A Finding is a name that refers to nothing.
type Finding struct {
	// Field is the path of the field. It is empty if Problem already says which field it is about.
	Field   string
	Problem string
	// Nearest is a similar existing name, or "".
	Nearest string
	// Pending means that the name is not a probable typo, even if Nearest is set. Configuration often precedes what it names.
	Pending bool
}

// String returns "FIELD: PROBLEM; did you mean NEAREST?", without the parts that are empty.
func (f Finding) String() string {
	if f.Field == "" {
		return f.Problem + f.hint()
	}

	return f.Field + ": " + f.Problem + f.hint()
}

func (f Finding) hint() string {
	if f.Nearest == "" {
		return ""
	}

	return "; did you mean " + f.Nearest + "?"
}

// A target is a resource that a name can refer to. Its namespace is empty if the kind has none.
type target struct {
	kind client.Kind
	name catalog.Name
}

func named(kind client.Kind, name string) target {
	return target{kind, catalog.Name{Name: name}}
}

func (t target) String() string {
	if t.name.Namespace == "" {
		return t.name.Name
	}

	return t.name.Short()
}

// An index holds the readable names of one kind.
type index struct {
	byNamespace map[string][]string
	// namespaceOf maps a name to one of the namespaces that have it.
	namespaceOf map[string]string
}

// A Checker checks references for one request. It is not safe for concurrent use.
type Checker struct {
	trustDomain string
	snapshot    *state.Snapshot
	// records is the snapshot, or a transaction on top of it.
	records state.Reader
	reader  acl.Identity
	changes []client.Change

	indexes     map[client.Kind]index
	suggestions map[target]string
	comparisons int
}

// New returns a Checker for the stored state.
func New(s *state.Snapshot, trustDomain string, reader acl.Identity) *Checker {
	return &Checker{
		trustDomain: trustDomain, snapshot: s, records: s, reader: reader,
		indexes: map[client.Kind]index{}, suggestions: map[target]string{},
	}
}

// After returns a Checker for the state after a transaction that has made the given changes. It adds no dependencies to the transaction.
func After(tx *state.Tx, changes []client.Change, trustDomain string, reader acl.Identity) *Checker {
	c := New(tx.Snapshot(), trustDomain, reader)
	c.records = tx.Peek()
	c.changes = changes

	return c
}

func (c *Checker) mayRead(t target) bool {
	return acl.May(c.reader, acl.Request{Verb: acl.Read, Resource: acl.Resource(t.kind), Namespace: t.name.Namespace, Name: t.name.Name})
}

// exists includes the services that are scaled to zero, and the forgotten nodes that may rejoin.
func (c *Checker) exists(t target) bool {
	switch t.kind {
	case client.KindService:
		return has(c.records, state.Services, t.name) || has(c.records, state.ImplicitServices, t.name)
	case client.KindGateway:
		return has(c.records, state.Gateways, t.name)
	case client.KindNamespace:
		return t.name.Name == catalog.DefaultNamespace || has(c.records, state.Namespaces, t.name.Name)
	case client.KindNode:
		return has(c.records, state.Nodes, t.name.Name) || c.snapshot.Forgotten(t.name.Name)
	case client.KindPeer:
		return has(c.records, state.Peers, t.name.Name)
	default:
		return false
	}
}

func has[K comparable, V any](r state.Reader, table state.Table[K, V], key K) bool {
	_, ok := table.Get(r, key)
	return ok
}

// names returns the names of a kind in the snapshot, and those that the transaction creates.
func (c *Checker) names(kind client.Kind) (all []catalog.Name) {
	var texts []string

	switch kind {
	case client.KindService:
		all = state.Services.Keys(c.snapshot)
	case client.KindGateway:
		all = state.Gateways.Keys(c.snapshot)
	case client.KindNamespace:
		texts = append(state.Namespaces.Keys(c.snapshot), catalog.DefaultNamespace)
	case client.KindNode:
		texts = state.Nodes.Keys(c.snapshot)
	case client.KindPeer:
		texts = state.Peers.Keys(c.snapshot)
	default:
	}

	for _, change := range c.changes {
		if change.Kind == kind && change.Change == client.ChangeCreated {
			texts = append(texts, change.Name)
		}
	}

	namespaced, _ := catalog.ScopeOfKind(string(kind))
	for _, text := range texts {
		name := catalog.Name{Name: text}
		if namespaced {
			name, _ = catalog.ParseName(text) // its table formatted it
		}
		all = append(all, name)
	}

	return all
}

func (c *Checker) indexOf(kind client.Kind) index {
	if built, ok := c.indexes[kind]; ok {
		return built
	}

	built := index{byNamespace: map[string][]string{}, namespaceOf: map[string]string{}}
	for _, name := range c.names(kind) {
		if t := (target{kind, name}); c.mayRead(t) && c.exists(t) {
			built.byNamespace[name.Namespace] = append(built.byNamespace[name.Namespace], name.Name)
			built.namespaceOf[name.Name] = name.Namespace
		}
	}
	c.indexes[kind] = built

	return built
}

// suggest returns the resource that a missing one was probably meant to be, or "". It compares names without their namespace, which would
// make shop/web resemble shop/api.
func (c *Checker) suggest(missing target) string {
	suggestion, done := c.suggestions[missing]
	if done {
		return suggestion
	}

	known := c.indexOf(missing.kind)
	meant := missing

	near := c.nearest(missing.name.Name, known.byNamespace[missing.name.Namespace])
	namespace, elsewhere := known.namespaceOf[missing.name.Name]

	if elsewhere && missing.name.Namespace == catalog.DefaultNamespace && !probableTypo(missing.name.Name, near) {
		meant.name.Namespace = namespace // the author left it out
	} else if near != "" {
		meant.name.Name = near
	}

	if meant != missing {
		suggestion = meant.String()
	}
	c.suggestions[missing] = suggestion

	return suggestion
}

// nearest returns the candidate that is most similar to name, or "". The next member of a series gets no suggestion.
func (c *Checker) nearest(name string, candidates []string) string {
	if c.comparisons+len(candidates) > maxComparisons {
		return ""
	}
	c.comparisons += len(candidates)

	series := seriesOf(name)
	if slices.ContainsFunc(candidates, func(other string) bool { return seriesOf(other) == series }) {
		return ""
	}

	return catalog.Closest(name, candidates)
}

// seriesOf returns a name without the number or letter that counts its members, as in vm-3 or site-b.
func seriesOf(name string) string {
	lastWord := strings.LastIndexByte(name, '-') + 1
	if len(name)-lastWord == 1 {
		return name[:lastWord]
	}

	return strings.TrimRight(name, "0123456789")
}

// probableTypo reports whether name is nearest without its namespace, or differs from it by one insertion, deletion, substitution or
// transposition. Names that differ by more, such as billing-ui and billing-db, are often related services.
func probableTypo(name, nearest string) bool {
	if nearest == "" {
		return false
	}
	if strings.HasSuffix(nearest, "/"+name) {
		return true
	}

	// Only the edit remains after removing the common prefix and suffix.
	for name != "" && nearest != "" && name[0] == nearest[0] {
		name, nearest = name[1:], nearest[1:]
	}
	for name != "" && nearest != "" && name[len(name)-1] == nearest[len(nearest)-1] {
		name, nearest = name[:len(name)-1], nearest[:len(nearest)-1]
	}

	transposed := len(name) == 2 && len(nearest) == 2 && name[0] == nearest[1] && name[1] == nearest[0]

	return transposed || max(len(name), len(nearest)) == 1
}
