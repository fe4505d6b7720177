package plan

import (
	"maps"
	"reflect"
	"slices"
)

// graph caches computations across builds, and repeats one only if something that it read has changed. Dependencies are recorded, not
// declared: a computation can reach the view only through a reader, and other computations only through memo.
type graph struct {
	*sharedInputs

	view    *reader
	nodes   map[any]*node
	running *node
}

// node is a cached computation.
type node struct {
	compute  func(*builder) any
	value    any
	problems []Problem
	reads    []read
	children []*node
	// checked is the last round that used the node, and changed is the last one in which its result changed.
	checked, changed uint64
}

// nodeKey identifies a computation by its name and arguments.
type nodeKey[Args comparable] struct {
	name string
	args Args
}

func newGraph(shared *sharedInputs) *graph {
	g := &graph{sharedInputs: shared, nodes: map[any]*node{}}
	g.view = newReader(g)

	return g
}

// memo returns the result of compute and the problems that it reported, and makes the running computation depend on both. Callers must
// not modify them. compute must be a plain function, not a closure, so that args is all that it can know about its caller.
func memo[Args comparable, T any](b *builder, name string, args Args, compute func(*builder, Args) T) (T, []Problem) {
	n := nodeFor(b.graph, name, args, compute)
	b.graph.running.children = append(b.graph.running.children, n)

	return valueOf[T](n), n.problems
}

// nodeFor is like memo, but returns the up-to-date node, and adds no dependency.
func nodeFor[Args comparable, T any](g *graph, name string, args Args, compute func(*builder, Args) T) *node {
	key := nodeKey[Args]{name, args}

	n := g.nodes[key]
	if n == nil {
		n = &node{compute: func(b *builder) any { return compute(b, args) }}
		g.nodes[key] = n
	}

	g.refresh(n)

	return n
}

func valueOf[T any](n *node) T {
	value, ok := n.value.(T)
	if !ok {
		panic("plan: two computations have the same name")
	}

	return value
}

// refresh brings a node up to date, and reports whether its result has changed in this round.
func (g *graph) refresh(n *node) bool {
	if n.checked != g.round && g.outdated(n) {
		var value any

		b := &builder{in: g.settings, graph: g, view: g.view}
		g.record(n, func() { value = n.compute(b) })

		// An equal result keeps its identity, and spares the computations that depend on it.
		if !reflect.DeepEqual(value, n.value) || !slices.Equal(b.problems, n.problems) {
			n.value, n.problems = value, b.problems
			n.changed = g.round
		}
	}

	n.checked = g.round

	return n.changed == g.round
}

// outdated reports whether a node is new, or depends on something that has changed in this round.
func (g *graph) outdated(n *node) bool {
	return n.checked == 0 || slices.ContainsFunc(n.reads, g.view.changed) || slices.ContainsFunc(n.children, g.refresh)
}

// record replaces a node's dependencies with whatever run reads.
func (g *graph) record(n *node, run func()) {
	parent := g.running
	g.running = n
	g.computed++

	n.reads, n.children = nil, nil
	run()

	n.checked = g.round
	g.running = parent
}

// sweep drops what this round didn't use. An unused node has missed this round's changes, so it could never be trusted again.
func (g *graph) sweep() {
	maps.DeleteFunc(g.nodes, func(_ any, n *node) bool { return n.checked != g.round })
	g.view.sweep()
}
