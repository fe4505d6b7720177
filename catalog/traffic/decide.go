package traffic

import (
	"cmp"
	"math"
	"net/netip"
	"slices"
	"strings"
	"unsafe"

	"github.com/meshd/meshd/intentions"
)

// OverrideHeader picks subsets for one request: "api=v2, shop/billing=canary".
const OverrideHeader = "mesh-route"

// UndefinedSubset is the destination of a request whose OverrideHeader names a subset that doesn't exist. It never has instances.
const UndefinedSubset = "@undefined"

// MaxWeight is the highest weight of a destination.
const MaxWeight = 1_000_000

// A Request contains the request attributes that a Router matches on. The Router does not retain it.
type Request struct {
	// Method is empty for TCP and UDP traffic, which sets only Random and Client.
	Method string
	// Host is in lower case, and may have a port.
	Host string
	// Path is the first result of intentions.ReadPath. Query is the raw query, without "?".
	Path, Query string
	// Headers may be nil.
	Headers intentions.HeaderLookup
	// Override is the value of OverrideHeader, either the request's own or inherited. It is ignored unless Plan.Override is set.
	Override string
	// Random is a uniformly distributed value that selects the destination of a request that is not sticky.
	Random uint64
	// NewKey is the random Affinity.Key for a client without a cookie. With 0, the client gets none.
	NewKey uint64
	// Client is the client's address at an ingress gateway, and otherwise zero.
	Client netip.Addr
}

func (r *Request) header(name string, i int) (string, bool) {
	if r.Headers == nil {
		return "", false
	}
	value, ok := r.Headers.HeaderValue(name, i)
	return view(value), ok
}

// view returns b as a string without copying. b must not change while the string is in use.
func view(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) } //nolint:gosec // the string is never retained

// Health reports which of Router.Targets currently have a usable instance.
type Health interface{ Usable(target int) bool }

// A Reason explains why a request was routed to its destination.
type Reason string

// The reasons.
const (
	ByWeight   Reason = "weight"
	BySticky   Reason = "sticky"
	ByOverride Reason = "override"
	BySpill    Reason = "spill" // the selected destination has no instances
	ByFailover Reason = "failover"
	ByRedirect Reason = "redirect" // there is no destination: only Choice.Action is meaningful
)

// Decide returns the routing choice for a request, which is never nil. If no target is usable, it returns the intended one,
// whose state explains the failure. Decide does not allocate, except to unescape a query that a rule matches on.
func (r *Router) Decide(req *Request, health Health) (*Choice, Reason) {
	c, why := r.route(req, health)
	if c.fork == nil || why == ByRedirect {
		return c, why
	}
	isNew, sticky := c.fork.draw(req, r.source)
	c, spilled := c.fork.side(isNew, health)
	if spilled && why != ByFailover {
		why = BySpill
	} else if sticky && why == ByWeight {
		why = BySticky
	}
	return c, why
}

// route is Decide before a rollout picks the version.
func (r *Router) route(req *Request, health Health) (*Choice, Reason) {
	a := r.match(req)
	if a.Redirect != nil {
		return a.Split[0], ByRedirect
	}
	if req.Override != "" && a.overrides != nil {
		if subset := r.overridden(req.Override); subset != "" {
			// The subset may be empty or undefined: a test of v2 must not pass on v1.
			return cmp.Or(a.overrides[subset], a.overrides[UndefinedSubset]), ByOverride
		}
	}
	if len(a.Split) == 1 && len(a.failover)+len(a.Split[0].standbys) == 0 {
		return a.Split[0], ByWeight
	}
	draw, point, why := drawRandom, req.Random, ByWeight
	if key, ok := a.sticky.hash(req, r.source); ok && len(a.Split) > 1 {
		draw, point, why = drawSticky, key, BySticky
	}
	first := draw(a.Split, point, 0)
	if standby := first.OrStandby(health); standby != first {
		return standby, ByFailover
	}
	if a.Strict || first.Usable(health) {
		return first, why
	}
	var empty uint64
	for i, c := range a.Split {
		if !c.OrStandby(health).Usable(health) {
			empty |= 1 << i
		}
	}
	if why == ByWeight {
		point = mix(point) // the points that hit an empty destination are not uniform
	}
	if c := draw(a.Split, point, empty); c != nil {
		return c.OrStandby(health), BySpill
	}
	for _, c := range a.failover {
		if c.Usable(health) {
			return c, ByFailover
		}
	}
	return first, why
}

// Outcomes returns every choice that the route may make for a request, for any Request.Random and Plan.Node. Multiple choices
// split the requests by weight; see Shares.
func (r *Router) Outcomes(req *Request, health Health) ([]*Choice, Reason) {
	c, why := r.route(req, health)
	a := c.Action
	wholeFailover := why == ByFailover && (len(a.Split) == 1 || slices.Contains(a.failover, c))
	if _, keyed := a.sticky.hash(req, 0); keyed && !a.sticky.Source || why == ByOverride || why == ByRedirect || wholeFailover {
		return []*Choice{c}, why
	}
	split := make([]*Choice, len(a.Split))
	for i, destination := range a.Split {
		split[i] = destination.OrStandby(health)
	}
	usable := slices.DeleteFunc(slices.Clone(split), func(c *Choice) bool { return !c.Usable(health) })
	if a.Strict || len(usable) == 0 {
		return split, ByWeight
	}
	return usable, ByWeight
}

// Hash returns the key by which RingHash and Maglev pick an instance, and false if the
// choice or the request has none.
func (r *Router) Hash(c *Choice, req *Request) (uint64, bool) { return c.hashOn.hash(req, r.source) }

// ReadsPaths reports whether any rule matches on or rewrites paths. See RoutesOpaque.
func (r *Router) ReadsPaths() bool {
	changes := func(w *Rewrite) bool { return w != nil && (w.Path != "" || w.PathPrefix != "") }
	return slices.ContainsFunc(r.Actions, func(a *Action) bool {
		rule, ok := a.Match.PathRule()
		return ok && rule.PathPrefix != "/" || changes(a.Rewrite) || a.Redirect != nil && changes(&a.Redirect.Rewrite)
	})
}

// RoutesOpaque reports whether an intentions.OpaquePath with these readings, which may be nil, can be routed: no rule's outcome
// may depend on how often the path is decoded. Otherwise, the request must be rejected.
func (r *Router) RoutesOpaque(readings *intentions.Readings) bool {
	if readings == nil {
		return !r.ReadsPaths()
	}
	return !slices.ContainsFunc(r.Actions, func(a *Action) bool { return readings.Any(a.match.hasPath) && !a.Contains(readings) })
}

// Contains reports whether every reading of a path meets the rule's path condition.
func (a *Action) Contains(readings *intentions.Readings) bool {
	return !readings.Any(func(path string) bool { return !a.match.hasPath(path) })
}

func (r *Router) match(req *Request) *Action {
	last := len(r.Actions) - 1
	for _, a := range r.Actions[:last] {
		if a.match.mismatch(req) == "" {
			return a
		}
	}
	return r.Actions[last]
}

// overridden returns the subset that an OverrideHeader names for the service.
func (r *Router) overridden(header string) string {
	for entry := range strings.SplitSeq(header, ",") {
		if service, subset, ok := strings.Cut(entry, "="); ok && splitName(strings.TrimSpace(service)) == r.service {
			return strings.TrimSpace(subset)
		}
	}
	return ""
}

// drawRandom picks by weight among the choices whose bit in skip is 0. It returns nil if there are none.
func drawRandom(split []*Choice, point, skip uint64) *Choice {
	var total uint64
	for i, c := range split {
		if skip>>i&1 == 0 {
			total += c.Weight
		}
	}
	point %= max(total, 1)
	for i, c := range split {
		if skip>>i&1 == 1 {
			continue
		}
		if point < c.Weight {
			return c
		}
		point -= c.Weight
	}
	return nil
}

// drawSticky is like drawRandom, but uses weighted rendezvous hashing: the key gives each destination an exponentially
// distributed time, divided by its weight, and the shortest wins. A destination whose weight grows relative to all others
// therefore loses no keys, regardless of its position in the list.
func drawSticky(split []*Choice, key, skip uint64) (best *Choice) {
	shortest := math.Inf(1)
	for i, c := range split {
		uniform := float64(mix(key^c.seed)>>11+1) / (1 << 53)
		if t := -math.Log(uniform) / float64(c.Weight); skip>>i&1 == 0 && t < shortest {
			best, shortest = c, t
		}
	}
	return best
}
