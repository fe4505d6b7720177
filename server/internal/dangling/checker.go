// Package dangling finds the names in resources and service files that refer to nothing, and suggests the nearest existing name.
//
// A Checker works on behalf of one reader. It neither checks nor suggests a name that the reader may not read, so its findings never
// reveal whether such a name exists. Findings are advice: they never reject a write or raise an alert. References whose target was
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

// A Checker checks references for one request. It is not safe for concurrent use.
type Checker struct {
	trustDomain string
	snapshot    *state.Snapshot
	// records is the snapshot, or a transaction on top of it.
	records state.Reader
	reader  acl.Identity
	changes []client.Change

	// created has the names that the changes create, by kind and namespace. It is nil until it is needed.
	created     map[target][]catalog.Name
	suggestions map[target]string
	comparisons int
}

// New returns a Checker for the stored state.
func New(s *state.Snapshot, trustDomain string, reader acl.Identity) *Checker {
	return &Checker{
		trustDomain: trustDomain, snapshot: s, records: s, reader: reader,
		suggestions: map[target]string{},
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

// storedNear returns the stored names that a missing one may have been meant to be.
func (c *Checker) storedNear(missing target) (all []catalog.Name) {
	var texts []string

	switch missing.kind {
	case client.KindService:
		return state.Services.Near(c.snapshot, missing.name)
	case client.KindGateway:
		return state.Gateways.Near(c.snapshot, missing.name)
	case client.KindNamespace:
		texts = append(state.Namespaces.Near(c.snapshot, missing.name.Name), catalog.DefaultNamespace)
	case client.KindNode:
		texts = state.Nodes.Near(c.snapshot, missing.name.Name)
	case client.KindPeer:
		texts = state.Peers.Near(c.snapshot, missing.name.Name)
	default:
	}

	for _, text := range texts {
		all = append(all, catalog.Name{Name: text})
	}

	return all
}

// createdIn returns the names of a kind that the transaction creates in a namespace.
func (c *Checker) createdIn(kind client.Kind, namespace string) []catalog.Name {
	if c.created == nil {
		c.created = map[target][]catalog.Name{}

		for _, change := range c.changes {
			name := catalog.Name{Name: change.Name}
			if len(change.Kind.Parts()) == 2 {
				name, _ = catalog.ParseName(change.Name) // its table formatted it
			}
			if group := (target{change.Kind, catalog.Name{Namespace: name.Namespace}}); change.Change == client.ChangeCreated {
				c.created[group] = append(c.created[group], name)
			}
		}
	}

	return c.created[target{kind, catalog.Name{Namespace: namespace}}]
}

// candidates returns the readable names in the namespace of a missing one that it may have been meant to be.
func (c *Checker) candidates(missing target) (names []string) {
	for _, name := range append(c.storedNear(missing), c.createdIn(missing.kind, missing.name.Namespace)...) {
		if t := (target{missing.kind, name}); name.Namespace == missing.name.Namespace && c.mayRead(t) && c.exists(t) {
			names = append(names, name.Name)
		}
	}

	return names
}

// otherNamespace returns a namespace that has a readable resource with the same name as one that the default namespace lacks, or "".
func (c *Checker) otherNamespace(missing target) string {
	if missing.name.Namespace != catalog.DefaultNamespace {
		return ""
	}

	namespaces := state.Namespaces.Keys(c.snapshot)
	for _, created := range c.createdIn(client.KindNamespace, "") {
		namespaces = append(namespaces, created.Name)
	}
	c.comparisons += len(namespaces)

	for _, namespace := range slices.Backward(namespaces) {
		if t := (target{missing.kind, catalog.Name{Namespace: namespace, Name: missing.name.Name}}); c.exists(t) && c.mayRead(t) {
			return namespace
		}
	}

	return ""
}

// suggest returns the resource that a missing one was probably meant to be, or "". It compares names without their namespace, which would
// make shop/web resemble shop/api.
func (c *Checker) suggest(missing target) string {
	suggestion, done := c.suggestions[missing]
	if done || c.comparisons >= maxComparisons {
		return suggestion
	}

	meant := missing
	near, namespace := c.nearest(missing.name.Name, c.candidates(missing)), c.otherNamespace(missing)

	if namespace != "" && !probableTypo(missing.name.Name, near) {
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
	if c.comparisons += len(candidates); c.comparisons > maxComparisons {
		return ""
	}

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
