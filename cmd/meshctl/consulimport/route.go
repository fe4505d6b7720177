package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Consul resolves a request through a chain of routers, splitters and redirects. The mesh never follows another service's
// route, so each imported route points directly at the end of its chain.

type target struct {
	service catalog.Name
	subset  string
	// peer is the peer mesh that a redirect leads to, or "".
	peer string
}

type share struct {
	target
	part float64 // a fraction of 1
}

// maxChain limits the depth of nested splitters.
const maxChain = 8

func (t *translator) traffic() {
	routed := map[catalog.Name]consul.Object{}
	for _, kind := range []string{api.ServiceResolver, api.ServiceSplitter, api.ServiceRouter} {
		maps.Copy(routed, t.entries[kind])
	}
	for _, name := range sortedNames(routed) {
		router := t.lookup(api.ServiceRouter, name)
		t.called[name] = true
		route := traffic.Route{Namespace: ownNamespace(name), Name: name.Name}
		catchesAll := false
		add := func(o consul.Object, rule traffic.Rule) {
			rule.Strict = len(rule.To) > 1 // Consul doesn't give an empty destination's share to the others
			route.Rules = append(route.Rules, rule)
			if err := route.Validate(); err != nil {
				o.DropUnsafe("", "cannot be converted to a route: %s", oneLine(err.Error()))
				route.Rules = route.Rules[:len(route.Rules)-1]
			} else if reflect.DeepEqual(rule.Match, traffic.Match{}) || reflect.DeepEqual(rule.Match, traffic.Match{PathPrefix: "/"}) {
				catchesAll = true
			}
		}
		for _, o := range router.Objects("Routes") {
			add(o, t.routeRule(name, o))
		}
		if to := t.destinations(name, target{service: name}, routed[name]); to != nil && !catchesAll {
			add(routed[name], traffic.Rule{To: to})
		}
		if router.Exists() || t.lookup(api.ServiceSplitter, name).Exists() {
			for _, one := range append(route.Others(), name) {
				t.needHTTP[one] = true
			}
		}
		t.servicePolicy(name, t.lookup(api.ServiceResolver, name), route)
		if len(route.Rules) > 0 {
			t.emit("route", name, route)
		}
	}
	t.raiseRetryBudgets()
}

// target returns the target of a route, split, redirect or failover that belongs to the service own.
func (t *translator) target(o consul.Object, own catalog.Name) target {
	service := t.name(cmp.Or(o.Text("Namespace"), own.Namespace), cmp.Or(o.Text("Service"), t.named[own]))

	return target{service: service, subset: o.Text("ServiceSubset")}
}

// resolve follows redirects. from is the object that refers to the target.
func (t *translator) resolve(to target, from consul.Object) target {
	for seen := map[target]bool{}; !seen[to]; {
		seen[to] = true
		resolver := t.lookup(api.ServiceResolver, to.service)
		if t.federation.redirectsNowhere(resolver) {
			return target{service: to.service, subset: redirectedSubset}
		}
		next := to
		if redirect := resolver.Object("Redirect"); redirect.Exists() {
			if next = t.target(redirect, to.service); next.service == to.service {
				next.subset = cmp.Or(next.subset, to.subset)
			}
			if next.peer = t.federation.peerOf(redirect); !redirect.Has("Datacenter", "Peer") {
				next.peer = to.peer // the other datacenters have the same resolvers
			}
		}
		if next != to {
			to = next
			continue
		}
		if to.subset != "" && !slices.Contains(resolver.Object("Subsets").Keys(), to.subset) {
			from.Fail("", "%s has no subset %q: add its service-resolver", to.service.Short(), to.subset)
		}
		return to
	}
	from.Fail("", "the redirects for %s form a loop", to.service.Short())
	return to
}

// A splitStep is a splitter at one depth of a chain.
type splitStep struct {
	service catalog.Name
	depth   int
}

// split follows splitters. through lists the services whose splitters led here.
func (t *translator) split(to target, from consul.Object, through []catalog.Name) (all []share) {
	splitter := t.lookup(api.ServiceSplitter, to.service)
	switch at := slices.Index(through, to.service); {
	case to.subset != "" || !splitter.Exists() || at >= 0 && at == len(through)-1:
		return []share{{t.resolve(to, from), 1}}
	case at >= 0 || len(through) == maxChain:
		from.Fail("", "the splits for %s form a loop or pass through more than %d splitters", to.service.Short(), maxChain)
		return nil
	}
	// Splitters that share their targets would otherwise be walked once for each path to them.
	step := splitStep{to.service, len(through)}
	if shares, known := t.splits[step]; known {
		return shares
	}
	sum := 0.0
	for _, o := range splitter.Objects("Splits") {
		weight := o.Number("Weight", 100)
		sum += weight
		for _, s := range t.split(t.target(o, to.service), o, append(slices.Clip(through), to.service)) {
			if at := slices.IndexFunc(all, func(other share) bool { return other.target == s.target }); at >= 0 {
				all[at].part += s.part * weight / 100
			} else {
				all = append(all, share{s.target, s.part * weight / 100})
			}
		}
	}
	if math.Abs(sum-100) > 0.011 {
		splitter.Fail("Splits", "the weights add up to %v, but must add up to 100", sum)
	}
	t.splits[step] = all
	return all
}

// destinations returns a route's weighted destinations, or nil if all traffic goes to the service itself.
func (t *translator) destinations(own catalog.Name, to target, from consul.Object) (all []traffic.Destination) {
	shares, scale := t.failRemoteShares(own, t.split(to, from, nil)), 100.0
	if slices.ContainsFunc(shares, func(s share) bool { return math.Abs(s.part*100-math.Round(s.part*100)) > 0.004 }) {
		scale = 10_000 // Consul's own resolution
	}
	for _, s := range shares {
		d := traffic.Destination{Backend: t.backend(own, s.target)}
		if len(shares) > 1 {
			d.Weight = new(int(math.Round(s.part * scale)))
		}
		all = append(all, d)
	}
	if len(all) == 1 && all[0] == (traffic.Destination{}) {
		return nil
	}
	return all
}

func (t *translator) backend(own catalog.Name, to target) traffic.Backend {
	if to.peer != "" {
		return traffic.Backend{Service: catalog.WithPeer(to.peer, to.service.Short()), Subset: to.subset}
	}
	if t.called[to.service] = true; to.service == own {
		return traffic.Backend{Subset: to.subset}
	}
	return traffic.Backend{Service: to.service.Short(), Subset: to.subset}
}

func (t *translator) routeRule(own catalog.Name, o consul.Object) traffic.Rule {
	http, d := o.Object("Match").Object("HTTP"), o.Object("Destination")
	m, hosts := readMatch(http), []string(nil)
	if m.path.fold && d.Has("PrefixRewrite") {
		m.path.fold = false
		http.Drop("CaseInsensitive", "rewritten prefixes are matched case-sensitively")
	}
	m.headers = slices.DeleteFunc(m.headers, func(c condition) bool {
		isHost := (strings.EqualFold(c.name, "host") || c.name == ":authority") && c.kind == "Exact" && !c.invert && hosts == nil
		if isHost {
			hosts = []string{c.text}
		}
		return isHost
	})
	r := m.rule()
	rule := traffic.Rule{
		Match: traffic.Match{
			Hosts: hosts, Path: r.Path, PathPrefix: r.PathPrefix, PathRegex: r.PathRegex, Methods: r.Methods, Headers: r.Headers,
			Query: headerMatches(readConditions(http.Objects("QueryParam"))),
		},
		To: t.destinations(own, t.target(d, own), d), Retry: retry(d),
		Timeouts:       traffic.Timeouts{Request: timeout(d, "RequestTimeout"), Idle: timeout(d, "IdleTimeout")},
		RequestHeaders: headerChange(d.Object("RequestHeaders")), ResponseHeaders: headerChange(d.Object("ResponseHeaders")),
	}
	if path := d.Text("PrefixRewrite"); path != "" && r.Path != "" {
		rule.Rewrite = &traffic.Rewrite{Path: path}
	} else if path != "" {
		rule.Rewrite = &traffic.Rewrite{PathPrefix: path}
	}
	if text := rewriteDifference(r.PathPrefix, d.Text("PrefixRewrite")); text != "" {
		d.Change("PrefixRewrite", "%s", text)
	}
	return rule
}

// rewriteDifference describes how a rewritten path differs from Consul's, where Envoy replaces the prefix as plain
// text. It returns "" if the two agree.
func rewriteDifference(prefix, rewrite string) string {
	if prefix == "" || rewrite == "" || strings.HasSuffix(prefix, "/") == strings.HasSuffix(rewrite, "/") {
		return ""
	}
	example := strings.TrimSuffix(prefix, "/") + "/x"
	inMesh := strings.TrimSuffix(rewrite, "/") + "/x"
	inConsul := rewrite + strings.TrimPrefix(example, prefix)
	return fmt.Sprintf("the mesh joins paths with one slash, so %q becomes %q instead of %q", example, inMesh, inConsul)
}

const maxAttempts = 10

func retry(o consul.Object) traffic.Retry {
	o.Skip("RetryOnConnectFailure") // requests that never reached an application are always retried
	r := traffic.Retry{Attempts: max(1, o.Int("NumRetries")) + 1, On: o.Texts("RetryOnStatusCodes")}
	for _, on := range o.Texts("RetryOn") {
		switch on {
		case "connect-failure", "refused-stream":
		case "envoy-ratelimited":
			o.Differ("RetryOn", consul.Difference{
				Kind: "retry", Text: on + " is not supported and was dropped", Remedy: "add 429 to the rule's retry.on",
			})
		case "retriable-4xx":
			r.On = append(r.On, "409")
		case "5xx", "gateway-error": // in Envoy, both cover an attempt that gets no response
			r.On = append(r.On, strings.ReplaceAll(on, "-", "_"), "reset")
		default:
			r.On = append(r.On, strings.ReplaceAll(on, "-", "_"))
		}
	}
	if slices.Sort(r.On); len(r.On) == 0 {
		return traffic.Retry{}
	}
	if r.Attempts > maxAttempts {
		o.Differ("NumRetries", consul.Difference{
			Kind: "retry", Text: fmt.Sprintf("reduced to %d attempts", maxAttempts),
			Remedy: "let the caller retry if it needs more",
		})
	}
	r.On, r.Attempts = slices.Compact(r.On), min(r.Attempts, maxAttempts)
	r.Methods = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"}
	o.Change("NumRetries", "converted to %d attempts, for all standard methods as in Consul; "+
		"the destination's retry_budget allows one retry per request on average", r.Attempts)
	return r
}

var envoyVariable = regexp.MustCompile(`%[A-Z_]+(\(.*\))?%`)

func headerChange(o consul.Object) *traffic.HeaderChange {
	h := &traffic.HeaderChange{Set: o.Map("Set"), Add: o.Map("Add"), Remove: o.Texts("Remove")}
	for _, values := range []map[string]string{h.Set, h.Add} {
		for _, name := range slices.Sorted(maps.Keys(values)) {
			if envoyVariable.MatchString(values[name]) {
				o.Differ("", consul.Difference{
					Kind: "header", Value: []string{name, values[name]},
					Text:   name + " was dropped, because its value contains an Envoy variable",
					Remedy: "set a fixed value in the route, or let the application set the header",
				})
				if _, replaces := h.Set[name]; replaces { // otherwise, the sender could choose the value
					h.Remove = append(h.Remove, name)
				}

				delete(values, name)
			}
		}
	}
	if len(h.Set)+len(h.Add)+len(h.Remove) == 0 {
		return nil
	}
	return h
}
