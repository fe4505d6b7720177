package delta

import (
	"maps"
	"slices"
	"sort"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// list is a field of proxy.Config that has one part per entry.
type list interface {
	partKind() proxy.PartKind
	// assign copies the field.
	assign(to, from *proxy.Config)
	// compare adds the field's differences to d.
	compare(before, after *proxy.Config, d *difference)
	// merge sets the field to the sorted list of before, with d applied.
	merge(to, before *proxy.Config, d *difference)
}

// lists has the fields that are tracked by entry. All other fields are settings, which are processed together.
var lists = []list{
	listOf[proxy.Listener]{
		kind:  proxy.PartListener,
		field: func(c *proxy.Config) *[]proxy.Listener { return &c.Listeners },
		name:  func(l *proxy.Listener) string { return l.Name },
	},
	listOf[proxy.Inbound]{
		kind:  proxy.PartInbound,
		field: func(c *proxy.Config) *[]proxy.Inbound { return &c.Inbounds },
		name:  func(in *proxy.Inbound) string { return in.ServerName },
	},
	listOf[proxy.Cluster]{
		kind:  proxy.PartCluster,
		field: func(c *proxy.Config) *[]proxy.Cluster { return &c.Clusters },
		name:  func(c *proxy.Cluster) string { return c.Name },
	},
	listOf[proxy.Policy]{
		kind:  proxy.PartPolicy,
		field: func(c *proxy.Config) *[]proxy.Policy { return &c.Policies },
		name:  func(p *proxy.Policy) string { return p.Service.String() },
	},
	listOf[proxy.Gateway]{
		kind:  proxy.PartGateway,
		field: func(c *proxy.Config) *[]proxy.Gateway { return &c.Gateways },
		name:  func(g *proxy.Gateway) string { return g.Spec.Ref().String() },
	},
	listOf[proxy.Export]{
		kind:  proxy.PartExport,
		field: func(c *proxy.Config) *[]proxy.Export { return &c.Exports },
		name:  func(e *proxy.Export) string { return e.Service.String() },
	},
	listOf[catalog.Egress]{
		kind:  proxy.PartEgress,
		field: func(c *proxy.Config) *[]catalog.Egress { return &c.Egress },
		name:  func(e *catalog.Egress) string { return e.Name },
	},
}

func isListed(kind proxy.PartKind) bool {
	return slices.ContainsFunc(lists, func(l list) bool { return l.partKind() == kind })
}

type listOf[T any] struct {
	kind  proxy.PartKind
	field func(*proxy.Config) *[]T
	name  func(*T) string
}

func (l listOf[T]) partKind() proxy.PartKind { return l.kind }

func (l listOf[T]) assign(to, from *proxy.Config) { *l.field(to) = *l.field(from) }

func (l listOf[T]) compare(before, after *proxy.Config, d *difference) {
	current, changed := *l.field(after), l.field(&d.changed)

	// If a list isn't sorted, an entry can appear as both removed and added.
	removed, added := map[string]*T{}, map[string]int{}

	var candidates []*T

	for old, entry := range listdiff.Sorted(*l.field(before), current, l.order) {
		if old != nil {
			removed[l.name(old)] = old
		}

		if entry != nil {
			candidates = append(candidates, entry)
		}

		if old == nil {
			added[l.name(entry)] = 0
		}
	}

	for _, entry := range candidates {
		previous := removed[l.name(entry)]
		delete(removed, l.name(entry))

		if previous == nil || !listdiff.Equal(previous, entry) {
			*changed = append(*changed, *entry)
			d.kinds[l.kind] = true
		}
	}

	for name := range removed {
		d.dropped = append(d.dropped, proxy.Part{Kind: l.kind, Name: name}.Key())
		d.kinds[l.kind] = true
	}

	for i := 0; len(added) > 0 && i < len(current); i++ {
		name := l.name(&current[i])
		if count, ok := added[name]; ok {
			added[name]++
			d.duplicates = d.duplicates || count > 0
		}
	}
}

func (l listOf[T]) order(a, b *T) int { return strings.Compare(l.name(a), l.name(b)) }

func (l listOf[T]) merge(to, before *proxy.Config, d *difference) {
	if !d.kinds[l.kind] {
		l.assign(to, before)
		return
	}

	edits := map[string]*T{}

	for _, key := range d.dropped {
		if name, ok := strings.CutPrefix(key, proxy.Part{Kind: l.kind}.Key()); ok {
			edits[name] = nil
		}
	}

	old, changed := *l.field(before), *l.field(&d.changed)
	for i := range changed {
		edits[l.name(&changed[i])] = &changed[i]
	}

	merged := make([]T, 0, len(old)+len(changed))

	for _, name := range slices.Sorted(maps.Keys(edits)) {
		at, found := sort.Find(len(old), func(i int) int { return strings.Compare(name, l.name(&old[i])) })
		merged, old = append(merged, old[:at]...), old[at:]

		if found {
			old = old[1:]
		}

		if edits[name] != nil {
			merged = append(merged, *edits[name])
		}
	}

	merged = slices.Clip(append(merged, old...))
	if len(merged) == 0 {
		merged = nil
	}

	*l.field(to) = merged
}

// sliceID is equal for slices that are the same memory.
type sliceID[T any] struct {
	first  *T
	length int
}

func identify[T any](s []T) sliceID[T] {
	if len(s) == 0 {
		return sliceID[T]{}
	}

	return sliceID[T]{&s[0], len(s)}
}
