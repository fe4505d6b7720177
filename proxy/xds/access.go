package xds

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	rbacpb "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	exprpb "google.golang.org/genproto/googleapis/api/expr/v1alpha1"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// Headers in which Envoy passes details of the caller's certificate to its own policy. They are never forwarded.
const (
	fieldPeer    = "mesh-peer"
	fieldPeerEnd = "mesh-peer-end"
)

// maxExpression is the maximum input length of Envoy's CEL parser.
const maxExpression = 100_000

// access describes the callers allowed on one filter chain of the mesh port.
type access struct {
	bundle  ca.Bundle
	classes map[intentions.Class][]permit
	// revoked has the revoked keys whose owners the classes may admit, sorted. The others are denied anyway.
	revoked ca.Keys
}

// A permit is a permission that a caller class holds for a period of time.
type permit struct {
	from, until time.Time // zero means unbounded
	branch      branch
	// id identifies the branch. It is empty for the allow-all branch.
	id string
}

// accessOf returns the access to a port over HTTP or, if http is false, over TCP.
func (t *translator) accessOf(policy *intentions.Policy, port string, http bool) access {
	a := access{bundle: t.plan.Bundle, classes: map[intentions.Class][]permit{}}
	for class, grants := range policy.Grants(port, t.in.Now) {
		a.classes[class] = nil
		for _, g := range grants {
			if !g.Until.IsZero() && (t.out.Until.IsZero() || g.Until.Before(t.out.Until)) {
				t.out.Until = g.Until
			}
			if !http && slices.ContainsFunc(g.By, func(i intentions.Intention) bool { return len(i.Rules) > 0 }) {
				continue
			}
			for _, b := range t.branches(g.By) {
				p := permit{from: g.From, until: g.Until, branch: b}
				if len(b.needs) > 0 {
					p.id = digest(fmt.Append(t.pack(allOf(b.needs...)).GetValue(), b.single))
				}
				a.classes[class] = append(a.classes[class], p)
			}
		}
	}
	a.revoked = t.plan.RevokedKeysExcept(func(caller proxy.RevokedCaller) bool { return !a.mayAdmit(caller) })
	return a
}

// of returns the permits of a caller class, falling back to the wider classes that contain it.
func (a access) of(class intentions.Class) []permit {
	for more := true; more; class, more = class.Wider() {
		if permits, ok := a.classes[class]; ok {
			return permits
		}
	}
	return nil
}

// covers reports whether a is certain to allow everything that the previous access, before, has admitted so far. If not, open connections must
// be closed, because Envoy doesn't reauthorize them.
func (a access) covers(before access, now time.Time) bool {
	for _, domain := range before.bundle.TrustDomains() {
		for _, root := range before.bundle.Roots(domain) {
			if !slices.ContainsFunc(a.bundle.Roots(domain), root.Equal) {
				return false
			}
		}
	}
	checked := ca.Bundle{}.Revoke(before.revoked...)
	if slices.ContainsFunc(a.revoked, func(key ca.Hash) bool { return !checked.IsRevoked(key) }) {
		return false
	}
	for _, class := range slices.AppendSeq(slices.Collect(maps.Keys(a.classes)), maps.Keys(before.classes)) {
		for _, old := range before.of(class) {
			if !old.from.After(now) && !slices.ContainsFunc(a.of(class), func(p permit) bool { return p.holds(now) && (p.id == "" || p.id == old.id) }) {
				return false
			}
		}
	}
	return true
}

func (p permit) holds(now time.Time) bool {
	return !p.from.After(now) && (p.until.IsZero() || now.Before(p.until))
}

// fingerprint returns a digest of a that is stable across processes.
func (a access) fingerprint() string {
	text := fmt.Append(nil, a.revoked)
	for _, domain := range a.bundle.TrustDomains() {
		text = fmt.Append(text, a.bundle.Hash(domain))
	}
	for _, g := range a.groups() {
		text = fmt.Append(text, g.name(), g.classes)
	}
	return digest(fmt.Append(text, slices.SortedFunc(maps.Keys(a.classes), intentions.Class.Compare)))
}

// A group is a set of classes that share a permit.
type group struct {
	permit
	classes []intentions.Class
}

func (p permit) name() string {
	return digest(fmt.Append(nil, p.id, p.from.UTC(), p.until.UTC()))
}

// groups returns the groups in a deterministic order.
func (a access) groups() (all []*group) {
	byName := map[string]*group{}
	for _, class := range slices.SortedFunc(maps.Keys(a.classes), intentions.Class.Compare) {
		for _, p := range a.classes[class] {
			g := byName[p.name()]
			if g == nil {
				g = &group{permit: p}
				byName[p.name()], all = g, append(all, g)
			}
			g.classes = append(g.classes, class)
		}
	}
	return all
}

// narrower returns the more specific classes that override class for some of its callers, sorted.
func (a access) narrower(class intentions.Class) (all []intentions.Class) {
	if class.Name != "*" {
		return nil
	}
	for other := range a.classes {
		if other != class && other.TrustDomain == class.TrustDomain && (class.Namespace == "*" || class.Namespace == other.Namespace) {
			all = append(all, other)
		}
	}
	slices.SortFunc(all, intentions.Class.Compare)
	return all
}

// identities returns the SPIFFE ID of a class, with "*" for any name.
func identities(c intentions.Class) string {
	return "spiffe://" + c.TrustDomain + "/ns/" + c.Namespace + "/svc/" + c.Name
}

// rbac returns the policy for HTTP requests. Envoy enforces expiration with its own clock.
func (a access) rbac() *rbacpb.RBAC {
	out := &rbacpb.RBAC{Action: rbacpb.RBAC_ALLOW, Policies: map[string]*rbacpb.Policy{}}
	for _, g := range a.groups() {
		policy := &rbacpb.Policy{Permissions: []*rbacpb.Permission{allOf(g.branch.needs...)}, Condition: g.condition()}
		for _, class := range g.classes {
			policy.Principals = append(policy.Principals, a.principal(class))
		}
		out.Policies[g.name()] = policy
	}
	return out
}

// principal matches against all of the certificate's URIs together. Envoy's built-in principal accepts a match on any URI, although only the
// first one selects the roots.
func (a access) principal(class intentions.Class) *rbacpb.Principal {
	is := func(c intentions.Class) *rbacpb.Principal {
		var m *matcherpb.StringMatcher
		if m = exact(identities(c)); c.Name == "*" {
			m = regex(strings.ReplaceAll(regexp.QuoteMeta(identities(c)), `\*`, `[a-z0-9](?:[-a-z0-9]*[a-z0-9])?`))
		}
		return &rbacpb.Principal{Identifier: &rbacpb.Principal_Header{Header: header(fieldPeer, m)}}
	}
	ids := []*rbacpb.Principal{is(class)}
	for _, other := range a.narrower(class) {
		ids = append(ids, &rbacpb.Principal{Identifier: &rbacpb.Principal_NotId{NotId: is(other)}})
	}
	if len(ids) == 1 {
		return ids[0]
	}
	return &rbacpb.Principal{Identifier: &rbacpb.Principal_AndIds{AndIds: &rbacpb.Principal_Set{Ids: ids}}}
}

// condition returns the part of a permit that only CEL can express, or nil if there is none.
func (p permit) condition() *exprpb.Expr {
	var all []*exprpb.Expr
	if !p.from.IsZero() {
		all = append(all, call("_>=_", ofRequest("time"), call("timestamp", literal(stamp(p.from)))))
	}
	if !p.until.IsZero() {
		all = append(all, call("_<_", ofRequest("time"), call("timestamp", literal(stamp(p.until)))))
	}
	for _, name := range p.branch.single {
		all = append(all, call("!_", call("_&&_", call("@in", literal(name), ofRequest("headers")), call("contains", headerValue(name), literal(",")))))
	}
	return conjunction(all)
}

// connections returns the TCP policy as an expression string. It reports false if the expression is too long.
func (a access) connections() (string, bool) {
	const peer = "connection.uri_san_peer_certificate"
	is := func(classes []intentions.Class) string {
		var ids, ways []string
		for _, c := range classes {
			if start, _, wild := strings.Cut(identities(c), "*"); wild {
				ways = append(ways, peer+".startsWith('"+start+"')")
			} else {
				ids = append(ids, "'"+start+"'")
			}
		}
		return "(" + strings.Join(append(ways, peer+" in ["+strings.Join(ids, ",")+"]"), " || ") + ")"
	}
	ways := []string{"false"}
	for _, g := range a.groups() {
		var when string
		if !g.from.IsZero() {
			when += " && request.time >= timestamp('" + stamp(g.from) + "')"
		}
		if !g.until.IsZero() {
			when += " && request.time < timestamp('" + stamp(g.until) + "')"
		}
		var whole []intentions.Class
		for _, class := range g.classes {
			if others := a.narrower(class); len(others) > 0 {
				ways = append(ways, is([]intentions.Class{class})+" && !"+is(others)+when)
			} else {
				whole = append(whole, class)
			}
		}
		if len(whole) > 0 {
			ways = append(ways, is(whole)+when)
		}
	}
	text := peer + ".contains('/svc/') && (" + strings.Join(ways, " || ") + ")"
	return text, fits(text)
}

// fits reports whether an expression leaves room for the cluster names that it selects.
func fits(expression string) bool { return len(expression) < maxExpression-1000 }

func stamp(at time.Time) string { return at.UTC().Format(time.RFC3339Nano) }

func literal(text string) *exprpb.Expr {
	return &exprpb.Expr{ExprKind: &exprpb.Expr_ConstExpr{ConstExpr: &exprpb.Constant{ConstantKind: &exprpb.Constant_StringValue{StringValue: text}}}}
}

func call(function string, args ...*exprpb.Expr) *exprpb.Expr {
	return &exprpb.Expr{ExprKind: &exprpb.Expr_CallExpr{CallExpr: &exprpb.Expr_Call{Function: function, Args: args}}}
}

func ofRequest(field string) *exprpb.Expr {
	request := &exprpb.Expr{ExprKind: &exprpb.Expr_IdentExpr{IdentExpr: &exprpb.Expr_Ident{Name: "request"}}}
	return &exprpb.Expr{ExprKind: &exprpb.Expr_SelectExpr{SelectExpr: &exprpb.Expr_Select{Operand: request, Field: field}}}
}

// headerValue returns an expression for all values of a header, joined by commas.
func headerValue(name string) *exprpb.Expr { return call("_[_]", ofRequest("headers"), literal(name)) }

// conjunction combines expressions in a balanced tree, because Envoy limits message depth.
func conjunction(all []*exprpb.Expr) *exprpb.Expr {
	switch len(all) {
	case 0:
		return nil
	case 1:
		return all[0]
	default:
		return call("_&&_", conjunction(all[:len(all)/2]), conjunction(all[len(all)/2:]))
	}
}
