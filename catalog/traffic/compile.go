package traffic

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// A Router routes the requests from one caller to one service port. It is deeply immutable and safe for
// concurrent use.
type Router struct {
	// Targets are all groups of instances that can get traffic.
	Targets []Target
	// Actions are the rules for this caller and port, followed by a catch-all.
	Actions []*Action
	// Choices are all possible results of Decide, plus the mirrors.
	Choices []*Choice

	service catalog.Name
	source  uint64 // the hash of Key.Source

	defaultSubset string // of the called port; see AtPeer

	lenient []lenientRule // see OtherLimits
}

// A Target is a group of instances on one service port: a subset, or all instances if Subset is empty.
type Target struct {
	// Peer is the peer mesh that runs Service. It is empty for this mesh.
	Peer    string       `json:"peer,omitempty"`
	Service catalog.Name `json:"service"`
	Port    string       `json:"port"`
	Subset  string       `json:"subset,omitempty"`
}

// Ref returns the target's service.
func (t Target) Ref() Ref { return Ref{Peer: t.Peer, Service: t.Service} }

// An Action is a compiled routing rule.
type Action struct {
	*Rule
	// ID is the index in Router.Actions. Index is the rule's index in the route, or -1 for the catch-all.
	ID, Index int
	// Split are the destinations whose weight is above 0; at least one.
	Split []*Choice
	// MirrorTo is nil without a Mirror.
	MirrorTo *Choice
	FaultEnd time.Time

	match     matcher
	template  *pathTemplate // nil unless the rule uses capture groups
	sticky    Key
	failover  []*Choice
	overrides map[string]*Choice // by subset
}

// A Choice is one possible routing outcome for a request, with all settings resolved.
type Choice struct {
	Action *Action
	// ID is the index in Router.Choices, and Target is an index in Router.Targets.
	ID, Target int
	Weight     uint64
	// Timeouts that are 0 are off.
	Timeouts catalog.Timeouts
	Retries  Retries
	// Balance is empty for the default of the protocol.
	Balance Algorithm
	// Drill is the fault drill on the target's service, or nil.
	Drill *Injection

	fork   *fork // nil without a rollout
	hashOn Key
	seed   uint64 // seeds the choice for sticky requests

	standbys []*Choice // from the target's failover rule
	called   bool      // the target is on the port that was called
}

// Compile builds the Router for a service port from plan, which must not be modified afterward. Errors are catalog.FieldErrors.
// A plan that NewPlan builds from valid specs always compiles.
func Compile(service catalog.Name, port string, plan Plan) (*Router, error) {
	c := compiler{plan: plan, port: port, router: &Router{service: service, source: hash(plan.Source.String() + "@" + plan.Node)}}
	c.router.defaultSubset = plan.Settings.DefaultSubset
	for i, rule := range plan.rulesFor(port) {
		c.action(i, rule)
	}
	c.action(-1, &Rule{})
	if err := c.Err(); err != nil {
		return nil, err
	}
	c.router.lenient = compileLenient(c.router.Actions)
	return c.router, nil
}

type compiler struct {
	catalog.Problems
	plan   Plan
	port   string
	router *Router
}

func (c *compiler) action(i int, rule *Rule) {
	a := &Action{Rule: rule, ID: len(c.router.Actions), Index: i, FaultEnd: c.plan.FaultEnds[i], sticky: rule.Sticky.folded()}
	c.router.Actions = append(c.router.Actions, a)
	var err error
	a.match, err = compileMatch(rule)
	c.Under(index("rules", i)+".match", err)
	a.template = compileTemplate(rule)
	own := false
	for _, d := range rule.destinations() {
		if weight := d.weight(); weight > 0 {
			choice := c.choice(a, d.Backend)
			choice.Weight, choice.fork = uint64(min(weight, MaxWeight)), c.fork(a, d.Backend, false)
			a.Split = append(a.Split, choice)
			t := c.router.Targets[choice.Target]
			choice.standbys = c.standbys(a, c.failoverFrom(t), choice.Weight)
			own = own || c.isCalled(t)
		}
	}
	if len(a.Split) == 0 {
		c.Add(index("rules", i)+".to", "at least one weight must be greater than 0")
	}
	// Every destination must set the cookie. Otherwise, clients would be assigned again until they all had one that does.
	if len(a.Split) > 1 && !slices.ContainsFunc(a.Split, func(c *Choice) bool { return c.hashOn.TTL == nil || c.hashOn.Cookie != a.Split[0].hashOn.Cookie }) {
		a.sticky = a.sticky.orAffinity(a.Split[0].hashOn)
	}
	if rule.Mirror != nil {
		a.MirrorTo = c.choice(a, rule.Mirror.Backend)
	}
	if !own {
		return // this service's subsets and failover don't apply to these requests
	}
	a.failover = c.standbys(a, c.plan.Settings.Failover, 0)
	if c.plan.Override {
		a.overrides = map[string]*Choice{}
		for _, subset := range slices.Sorted(maps.Keys(c.plan.Settings.Subsets)) {
			a.overrides[subset] = c.choice(a, Backend{Subset: subset})
		}
		a.overrides[UndefinedSubset] = c.choice(a, Backend{Subset: UndefinedSubset})
	}
}

// isCalled reports whether a target is on the port that was called.
func (c *compiler) isCalled(t Target) bool {
	return t.Ref() == Ref{Service: c.router.service} && t.Port == c.port
}

func (c *compiler) choice(a *Action, b Backend) *Choice {
	r := c.router
	target, settings, ok := c.plan.find(r.service, c.port, b)
	if !ok {
		c.Add("others", "port %q of %s is missing", b.Port, b.ref(r.service))
	}
	if !slices.Contains(r.Targets, target) {
		r.Targets = append(r.Targets, target)
	}
	s := a.settings().over(settings).WithDefaults()
	s.Retry.Attempts = c.plan.Retry.Lower(catalog.Retry{Attempts: s.Retry.Attempts}).Attempts
	// The port that was called is not in the seed: a user gets the same version on all ports.
	seed := target.Service.String() + "/" + target.Subset
	if target.Peer != "" {
		seed = splitName(b.Service).String() + "/" + target.Subset // includes the peer mesh
	}
	if !c.isCalled(target) {
		seed += ":" + target.Port
	}
	choice := &Choice{
		Action: a, ID: len(r.Choices), Target: slices.Index(r.Targets, target),
		Timeouts: s.Timeouts.values().Lower(c.plan.Timeouts), Retries: compileRetry(s.Retry),
		Balance: s.Balance, hashOn: s.HashOn.folded(), seed: hash(seed), Drill: c.plan.overlay(r.service, target.Ref()).Drill,
	}
	choice.called = c.isCalled(target)
	r.Choices = append(r.Choices, choice)
	return choice
}

// values returns the timeouts with 0 for those that are not set.
func (t Timeouts) values() catalog.Timeouts {
	v := func(d *catalog.Duration) catalog.Duration { return *cmp.Or(d, new(catalog.Duration)) }
	return catalog.Timeouts{Request: v(t.Request), PerTry: v(t.PerTry), Idle: v(t.Idle), MaxStream: v(t.MaxStream), Connect: v(t.Connect)}
}

// Injects reports whether the Fault applies to an attempt at time now. random must be uniformly distributed.
func (a *Action) Injects(now time.Time, random uint64) bool {
	return a.Fault != nil && now.Before(a.FaultEnd) && hits(a.Fault.Percent, random)
}

// AppendPath appends the path of a request that matched the rule, rewritten by w. raw is the path as received, and normal is Request.Path.
// It appends nothing if capture groups would make the new path unsafe. The request must then be rejected.
func (a *Action) AppendPath(dst []byte, w *Rewrite, raw, normal string) []byte {
	switch {
	case a.template != nil:
		return a.template.expand(dst, raw, normal)
	case w.Path != "":
		return append(dst, w.Path...)
	case w.PathPrefix == "":
		return append(dst, raw...)
	}
	// The remainder keeps its original encoding, unless that could escape the new prefix.
	rest, ok := cutPathPrefix(raw, a.Match.PathPrefix)
	if !ok || hasDotDotSegment(rest) {
		rest = strings.TrimPrefix(normal, a.Match.PathPrefix)
		if slashed := "/" + strings.ReplaceAll(rest, "%2F", "/"); strings.Contains(slashed+"/", "/../") {
			rest = path.Clean(slashed)
		}
	}
	dst = append(dst, w.PathPrefix...)
	if strings.HasSuffix(w.PathPrefix, "/") {
		rest = strings.TrimLeft(rest, "/")
	} else if strings.HasSuffix(a.Match.PathPrefix, "/") && !strings.HasPrefix(rest, "/") {
		dst = append(dst, '/')
	}
	return append(dst, rest...)
}
