package meter

import (
	"strings"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// Limits on a generation. Traffic beyond a limit is counted under a more general key.
const (
	maxEdges    = 8192
	maxCounters = 12288
	maxDepth    = 10
	// maxOutcomes bounds the counters of one template.
	maxOutcomes = 32
	// maxMethods replaces budget.words for gRPC.
	maxMethods = 200
)

// budget bounds a tree. A part is a node or a counter.
type budget struct {
	words       int   // children per node
	edge, proxy int32 // parts in this tree, and in all trees of its kind
}

// Rejected requests have their own tree, so that a scan can't crowd out real paths.
const (
	served = iota
	rejected
)

var budgets = [...]budget{served: {words: 64, edge: 1024, proxy: 8192}, rejected: {words: 32, edge: 160, proxy: 1024}}

// Link names an Edge. Only attempts and ejections have a Node and an Instance.
type Link struct {
	Source, Destination  spiffe.ID
	Port, Node, Instance string
}

// Outcome distinguishes the counters of one template. Its strings may alias reused buffers, and are copied if retained.
type Outcome struct {
	Side  tally.Side
	Class uint8
	// Method is empty for TCP.
	Method, Upgrade string
	Decision        flow.Verdict
	Reason          string
	Observation     flow.Observation
}

// generation holds all counters. Nothing is ever removed from it, so readers need no
// lock. Instead, the whole generation is replaced periodically.
type generation struct {
	parts [len(budgets)]atomic.Int32
	full  atomic.Bool // maxCounters was reached
	other *Edge

	mu       sync.RWMutex // held for all additions
	edges    map[Link]*Edge
	counters []*Counter
	variants int // how many of the counters are for additional status codes
	tcp      []*TCPCounter
}

func newGeneration() *generation {
	g := &generation{edges: map[Link]*Edge{}}
	g.other = g.edge(Link{})
	return g
}

func (g *generation) edge(link Link) *Edge {
	g.mu.RLock()
	e, full := g.edges[link], len(g.edges) >= maxEdges
	g.mu.RUnlock()
	if e != nil {
		return e
	}
	if full {
		return g.other
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if e = g.edges[link]; e == nil {
		e = &Edge{link: link, of: g, ticket: &ticket{}}
		e.ticket.Store(e)
		e.spill.template = tally.AnyPath
		g.edges[link] = e
	}
	return e
}

// retire invalidates all Refs to the generation's edges, forcing a new lookup.
func (g *generation) retire() {
	g.mu.RLock()
	defer g.mu.RUnlock()
	for _, e := range g.edges {
		e.ticket.Store(nil)
	}
}

// ticket is an indirection between a Ref and its edge, so that an idle connection doesn't pin an old generation in memory.
type ticket struct{ atomic.Pointer[Edge] }

// Ref caches the Edge for one Link. The zero Ref is empty. It is safe for concurrent use.
type Ref struct{ ticket atomic.Pointer[ticket] }

// Load returns the edge, or nil if it has to be looked up.
func (r *Ref) Load() *Edge {
	if t := r.ticket.Load(); t != nil {
		return t.Load()
	}
	return nil
}

// Store caches an edge and returns it.
func (r *Ref) Store(e *Edge) *Edge {
	r.ticket.Store(e.ticket)
	return e
}

// Edge holds the counters for a Link. Its methods lock and allocate only when they add a
// counter. Don't retain an Edge, except in a Ref, and never retain a Counter.
type Edge struct {
	of                *generation
	roots             [len(budgets)]node // the first also has the counters without a path
	parts             [len(budgets)]atomic.Int32
	spill             node
	inbound, outbound atomic.Pointer[TCPCounter]

	ticket   *ticket
	link     Link
	variants int // guarded by of.mu; see generation.variants
}

// node is one path segment in the template tree.
type node struct {
	words    list[branch]
	counters list[*Counter]
	others   [word]atomic.Pointer[node]
	secret   bool // see precedesSecret
	template string
}

type branch struct {
	word string
	node *node
}

// list is a slice that one writer at a time appends to while any number read it.
type list[T any] struct{ items atomic.Pointer[[]T] }

func (l *list[T]) all() []T {
	if items := l.items.Load(); items != nil {
		return *items
	}
	return nil
}

func (l *list[T]) add(item T) { l.items.Store(new(append(l.all(), item))) }

func (n *node) child(s shape, name string) *node {
	if s != word {
		return n.others[s].Load()
	}
	for _, b := range n.words.all() {
		if b.word == name {
			return b.node
		}
	}
	return nil
}

func (n *node) counter(o *Outcome) *Counter {
	for _, c := range n.counters.all() {
		if c.outcome == *o {
			return c
		}
	}
	return nil
}

// Counter returns the counter for traffic that has no path.
func (e *Edge) Counter(o *Outcome) *Counter { return e.counter(&e.roots[served], o) }

// Request returns the counter for a request, given its raw path. It may modify o.
func (e *Edge) Request(path string, grpc bool, o *Outcome) *Counter {
	tree := served
	if o.Class == 4 || o.Decision == flow.Denied || o.Decision == flow.Failed {
		tree = rejected
	}
	if e != e.of.other {
		n := e.walk(tree, path, grpc)
		if c := n.counter(o); c != nil {
			return c
		}
		// The reserve is for existing templates, such as those truncated for lack of room.
		const reserve = 64
		if plainMethod(o.Method) && len(o.Upgrade) <= flow.MaxMethod && len(n.counters.all()) < maxOutcomes && e.room(tree, reserve) {
			e.spend(tree)
			return e.counter(n, o)
		}
	}
	if o.Method = tally.Any; o.Upgrade != "" {
		o.Upgrade = tally.Any
	}
	return e.counter(&e.spill, o)
}

func (e *Edge) room(tree int, reserve int32) bool {
	return e.parts[tree].Load() < budgets[tree].edge+reserve && e.of.parts[tree].Load() < budgets[tree].proxy+reserve
}

func (e *Edge) spend(tree int) {
	e.parts[tree].Add(1)
	e.of.parts[tree].Add(1)
}

// walk returns the node of a path's template.
func (e *Edge) walk(tree int, path string, grpc bool) *node {
	root := &e.roots[tree]
	n := root
	tail, rooted := strings.CutPrefix(path, "/")
	for depth := 0; rooted && depth < maxDepth; depth++ {
		segment, after, more := strings.Cut(tail, "/")
		if segment == "" && more {
			break
		}
		next := n.child(word, segment)
		if next == nil {
			if next = e.step(tree, n, segment, grpc && depth < 2); next == nil {
				break
			}
		}
		if !more {
			return next
		}
		n, tail = next, after
	}
	if mayTraverse(tail) {
		n = root
	}
	if next := n.child(rest, ""); next != nil {
		return next
	}
	return e.grow(tree, n, rest, "") // may exceed the budget, but each node has at most one
}

// step returns the node for a segment that is not a known word, or nil if the template ends here.
func (e *Edge) step(tree int, n *node, segment string, grpc bool) *node {
	s, most := word, budgets[tree].words
	if grpc {
		most = maxMethods
	}
	if segment != "" {
		if s = shapeOf(segment, grpc, n.secret); s == word && len(n.words.all()) >= most {
			s = opaque // this many words in one position are probably IDs
		}
	}
	if s == rest {
		return nil
	}
	if next := n.child(s, segment); next != nil || !e.room(tree, 0) || len(n.template) > flow.MaxPath {
		return next
	}
	return e.grow(tree, n, s, segment)
}

func (e *Edge) grow(tree int, n *node, s shape, name string) *node {
	e.of.mu.Lock()
	defer e.of.mu.Unlock()
	if next := n.child(s, name); next != nil {
		return next
	}
	e.spend(tree)
	if s != word {
		next := &node{template: n.template + "/" + s.placeholder()}
		n.others[s].Store(next)
		return next
	}
	next := &node{template: n.template + "/" + name}
	own := next.template[len(n.template)+1:]
	next.secret = precedesSecret(own)
	n.words.add(branch{own, next})
	return next
}

func (e *Edge) counter(n *node, o *Outcome) *Counter {
	if c := n.counter(o); c != nil {
		return c
	}
	g := e.of
	if e == g.other || g.full.Load() {
		e, n, o = g.other, &g.other.roots[served], &Outcome{Side: o.Side, Class: o.Class, Decision: o.Decision}
		if c := n.counter(o); c != nil {
			return c
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	c := n.counter(o)
	if c == nil {
		c = &Counter{outcome: *o, edge: e, template: n.template, endpoint: newEndpoint(&e.link, o.Method, n.template)}
		c.outcome.Method, c.outcome.Upgrade = strings.Clone(o.Method), strings.Clone(o.Upgrade)
		g.counters = append(g.counters, c)
		g.full.Store(len(g.counters)-g.variants >= maxCounters)
		n.counters.add(c)
	}
	return c
}
