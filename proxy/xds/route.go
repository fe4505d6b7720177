package xds

import (
	"cmp"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"

	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routepb "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	previouspb "github.com/envoyproxy/go-control-plane/envoy/extensions/retry/host/previous_hosts/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/l7"
)

func routeTable(name string, routes ...*routepb.Route) *routepb.RouteConfiguration {
	return &routepb.RouteConfiguration{Name: name, VirtualHosts: []*routepb.VirtualHost{{Name: "all", Domains: []string{"*"}, Routes: routes}}}
}

func everything() *routepb.RouteMatch {
	return &routepb.RouteMatch{PathSpecifier: &routepb.RouteMatch_Prefix{Prefix: "/"}}
}

// refuse returns a route that responds as mesh-proxy would. A gRPC client fails the call locally.
func refuse(match *routepb.RouteMatch, reason l7.Reason, detail string) *routepb.Route {
	return &routepb.Route{
		Match: match, ResponseHeadersToAdd: []*corepb.HeaderValueOption{setField(l7.FieldError, reason.String())},
		Action: &routepb.Route_DirectResponse{DirectResponse: &routepb.DirectResponseAction{
			Status: count(reason.Status()).GetValue(), Body: inline([]byte(reason.String() + ": " + detail + "\n")),
		}},
	}
}

// refusal returns a route that rejects every call, if the upstream can't be called.
func (u *upstream) refusal() (*routepb.Route, bool) {
	switch {
	case u.called.Denied != "":
		return refuse(everything(), l7.Denied, u.called.Denied+"; run: meshctl explain SOURCE DESTINATION"), true
	case !u.proxyless && u.leaves[u.source] == nil:
		return refuse(everything(), l7.NoLeaf, l7.NoLeaf.Advice()), true
	default:
		return nil, false
	}
}

func (u *upstream) routes(name string) *routepb.RouteConfiguration {
	if all, refused := u.refusal(); refused {
		return routeTable(name, all)
	}
	var routes []*routepb.Route
	if !u.proxyless && u.router.ReadsPaths() { // the destination doesn't know that a path rule applied
		const why = "the path is ambiguous: encoded backslash, and the route has path-based rules"
		paths := &routepb.RouteMatch_SafeRegex{SafeRegex: &matcherpb.RegexMatcher{Regex: encodedBackslash}}
		routes = append(routes, refuse(&routepb.RouteMatch{PathSpecifier: paths}, l7.BadRequest, why))
	}
	if u.called.Traffic.Override {
		routes = append(routes, u.refuseOverride())
	}
	for _, a := range u.router.Actions {
		routes = append(routes, u.routesOf(a)...)
	}
	out := routeTable(name, routes...)
	out.ResponseHeadersToRemove = []string{l7.FieldDelivered, l7.FieldRetried}
	if u.called.Traffic.Override && !u.proxyless {
		out.RequestHeadersToRemove = []string{fieldSavedRoute}
	}
	return out
}

// refuseOverride returns a route that rejects a request whose mesh-route header selects a subset of the called service.
// Otherwise, a test of one version could pass on another.
func (u *upstream) refuseOverride() *routepb.Route {
	service := u.called.Service
	names := []string{service.Namespace + "/" + service.Name}
	if service.Namespace == catalog.DefaultNamespace {
		names = append(names, service.Name)
	}

	field := fieldSavedRoute
	if u.proxyless {
		field = l7.FieldRoute
	}

	match := everything()
	match.Headers = []*routepb.HeaderMatcher{header(field, regex(`(?:.*,)?\s*(?:`+oneOf(names...)+`)\s*=\s*[^,\s].*`))}

	return refuse(match, l7.Denied, "selecting a subset with mesh-route requires mesh-proxy")
}

// routesOf returns an action's routes, starting with those for retryable requests.
func (u *upstream) routesOf(a *traffic.Action) (all []*routepb.Route) {
	match := u.match(&a.Match)
	if !envoy.Matches(a.Rule) || a.UsesGroups() || u.proxyless && !grpcSupports(a.Rule) {
		return []*routepb.Route{refuse(match, l7.Denied, "a rule in this route requires mesh-proxy")}
	}
	route := &routepb.Route{Name: a.Name, Match: match}
	route.ResponseHeadersToAdd, route.ResponseHeadersToRemove = headerChanges(a.ResponseHeaders)
	if a.Redirect != nil {
		route.Action = &routepb.Route_Redirect{Redirect: redirect(a)}
		return []*routepb.Route{route}
	}
	route.RequestHeadersToAdd, route.RequestHeadersToRemove = headerChanges(a.RequestHeaders)
	if a.RateLimit != nil { // the destination's mesh-proxy keys its limit on this
		route.RequestHeadersToAdd = append(route.RequestHeadersToAdd, setField(l7.FieldRule, verbatim(a.Name)))
	}
	action, choice := u.forward(a)
	route.Action = &routepb.Route_Route{Route: action}
	for _, condition := range u.repeatable(choice.Retries) {
		repeated := proto.CloneOf(route)
		repeated.Match.Headers = append(repeated.Match.Headers, condition...)
		repeated.GetRoute().RetryPolicy = u.retries(choice, true)
		all = append(all, repeated)
	}
	return append(all, route)
}

func (u *upstream) match(m *traffic.Match) *routepb.RouteMatch {
	out := everything()
	switch {
	case m.Path != "":
		out.PathSpecifier = &routepb.RouteMatch_Path{Path: m.Path}
	case m.PathPrefix != "":
		out.PathSpecifier = &routepb.RouteMatch_Prefix{Prefix: m.PathPrefix}
	case m.PathRegex != "":
		out.PathSpecifier = &routepb.RouteMatch_SafeRegex{SafeRegex: &matcherpb.RegexMatcher{Regex: u.expression(m.PathRegex).String()}}
	}
	// gRPC doesn't expose the method to routes. Its calls are POST, so a condition on other methods never matches.
	if len(m.Methods) > 0 && (!u.proxyless || !slices.Contains(m.Methods, http.MethodPost)) {
		out.Headers = append(out.Headers, header(":method", regex(oneOf(m.Methods...))))
	}
	if len(m.Hosts) > 0 && !u.proxyless {
		out.Headers = append(out.Headers, header(":authority", regex(`(?i)(?:`+strings.ReplaceAll(oneOf(m.Hosts...), `\*`, `.*`)+`)\.?`+anyPort)))
	}
	for _, h := range m.Headers {
		condition := header(strings.ToLower(h.Name), u.valueMatcher(h))
		condition.InvertMatch, condition.TreatMissingHeaderAsEmpty = h.Invert, h.Invert && !h.Present
		out.Headers = append(out.Headers, condition)
	}
	for _, q := range m.Query {
		if q.Invert || u.proxyless {
			continue // routesOf makes such a rule deny its requests
		}
		condition := &routepb.QueryParameterMatcher{Name: q.Name, QueryParameterMatchSpecifier: &routepb.QueryParameterMatcher_PresentMatch{PresentMatch: true}}
		if value := u.valueMatcher(q); value != nil {
			condition.QueryParameterMatchSpecifier = &routepb.QueryParameterMatcher_StringMatch{StringMatch: value}
		}
		out.QueryParameters = append(out.QueryParameters, condition)
	}
	return out
}

func headerChanges(c *traffic.HeaderChange) (add []*corepb.HeaderValueOption, remove []string) {
	if c == nil {
		return nil, nil
	}
	for _, name := range slices.Sorted(maps.Keys(c.Set)) {
		add = append(add, setField(name, verbatim(c.Set[name])))
	}
	for _, name := range slices.Sorted(maps.Keys(c.Add)) {
		add = append(add, addField(name, verbatim(c.Add[name])))
	}
	for _, field := range add {
		field.KeepEmptyValue = true
	}
	return add, c.Remove
}

// pathChange returns nil if the path is not rewritten. If either prefix ends in a slash, a single slash joins the new prefix to the rest.
func pathChange(a *traffic.Action, w *traffic.Rewrite) *matcherpb.RegexMatchAndSubstitute {
	old, text := `^`+regexp.QuoteMeta(a.Match.PathPrefix), w.PathPrefix
	switch {
	case w.Path != "":
		old, text = `^.+$`, w.Path
	case text == "":
		return nil
	case strings.HasSuffix(text, "/"):
		old += `/*`
	case strings.HasSuffix(a.Match.PathPrefix, "/"):
		old, text = old+`/?`, text+"/"
	}
	return &matcherpb.RegexMatchAndSubstitute{Pattern: &matcherpb.RegexMatcher{Regex: old}, Substitution: text}
}

func redirect(a *traffic.Action) *routepb.RedirectAction {
	r := a.Redirect
	out := &routepb.RedirectAction{HostRedirect: r.Host, ResponseCode: map[int]routepb.RedirectAction_RedirectResponseCode{
		http.StatusMovedPermanently: routepb.RedirectAction_MOVED_PERMANENTLY, http.StatusFound: routepb.RedirectAction_FOUND,
		http.StatusSeeOther: routepb.RedirectAction_SEE_OTHER, http.StatusTemporaryRedirect: routepb.RedirectAction_TEMPORARY_REDIRECT,
		http.StatusPermanentRedirect: routepb.RedirectAction_PERMANENT_REDIRECT,
	}[cmp.Or(r.Status, http.StatusFound)]}
	if r.Scheme != "" {
		out.SchemeRewriteSpecifier = &routepb.RedirectAction_SchemeRedirect{SchemeRedirect: r.Scheme}
	}
	if change := pathChange(a, &r.Rewrite); change != nil {
		out.PathRewriteSpecifier = &routepb.RedirectAction_RegexRewrite{RegexRewrite: change}
	}
	return out
}

// forward returns the route action for a, and the choice whose timeouts and retries apply to the whole action.
func (u *upstream) forward(a *traffic.Action) (*routepb.RouteAction, *traffic.Choice) {
	shares, choice := u.shares(a, true)
	out := &routepb.RouteAction{
		ClusterSpecifier: &routepb.RouteAction_Cluster{Cluster: shares[0].cluster},
		Timeout:          durationpb.New(choice.Timeouts.Request.Std()), IdleTimeout: u.idle(a, choice), RetryPolicy: u.retries(choice, false),
	}
	sticky, hashOn := a.Split[0].Keys()
	out.HashPolicy = hashPolicy(cmp.Or(sticky, hashOn))
	if len(shares) > 1 {
		weighted := &routepb.WeightedCluster{}
		for _, s := range shares {
			weighted.Clusters = append(weighted.Clusters, &routepb.WeightedCluster_ClusterWeight{Name: s.cluster, Weight: wrapperspb.UInt32(s.weight)})
		}
		if len(out.GetHashPolicy()) > 0 {
			weighted.RandomValueSpecifier = &routepb.WeightedCluster_UseHashPolicy{UseHashPolicy: wrapperspb.Bool(true)}
		}
		out.ClusterSpecifier = &routepb.RouteAction_WeightedClusters{WeightedClusters: weighted}
	}
	if limit := unlessOff(choice.Timeouts.MaxStream.Std()); limit != nil {
		out.MaxStreamDuration = &routepb.RouteAction_MaxStreamDuration{MaxStreamDuration: limit}
	}
	if w := a.Rewrite; w != nil {
		if out.RegexRewrite = pathChange(a, w); w.Host != "" {
			out.HostRewriteSpecifier = &routepb.RouteAction_HostRewriteLiteral{HostRewriteLiteral: w.Host}
		}
	}
	return out, choice
}

func hashPolicy(k traffic.Key) []*routepb.RouteAction_HashPolicy {
	switch {
	case k.Header != "":
		return []*routepb.RouteAction_HashPolicy{{PolicySpecifier: &routepb.RouteAction_HashPolicy_Header_{Header: &routepb.RouteAction_HashPolicy_Header{HeaderName: k.Header}}}}
	case k.Cookie != "":
		cookie := &routepb.RouteAction_HashPolicy_Cookie{Name: k.Cookie}
		if k.TTL != nil {
			cookie.Ttl, cookie.Path = durationpb.New(k.TTL.Std()), "/"
		}
		return []*routepb.RouteAction_HashPolicy{{PolicySpecifier: &routepb.RouteAction_HashPolicy_Cookie_{Cookie: cookie}}}
	case k.Path:
		withoutQuery := &matcherpb.RegexMatchAndSubstitute{Pattern: &matcherpb.RegexMatcher{Regex: `\?.*`}}
		path := &routepb.RouteAction_HashPolicy_Header{HeaderName: ":path", RegexRewrite: withoutQuery}
		return []*routepb.RouteAction_HashPolicy{{PolicySpecifier: &routepb.RouteAction_HashPolicy_Header_{Header: path}}}
	case k.Query != "":
		parameter := &routepb.RouteAction_HashPolicy_QueryParameter{Name: k.Query}
		return []*routepb.RouteAction_HashPolicy{{PolicySpecifier: &routepb.RouteAction_HashPolicy_QueryParameter_{QueryParameter: parameter}}}
	default:
		return nil
	}
}

// repeatable returns the alternative conditions under which a request may safely reach an application twice.
func (u *upstream) repeatable(r traffic.Retries) [][]*routepb.HeaderMatcher {
	methods, keyed := r.Methods, []*routepb.HeaderMatcher{header("idempotency-key", regex(`.+`))}
	if len(methods) == 0 {
		methods = []string{http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodTrace, http.MethodPut, http.MethodDelete}
	}
	switch {
	case r.Attempts < 2:
		return nil
	case !u.proxyless:
		return [][]*routepb.HeaderMatcher{{header(":method", regex(oneOf(methods...)))}, keyed}
	case slices.Contains(methods, http.MethodPost):
		return [][]*routepb.HeaderMatcher{nil}
	default:
		return [][]*routepb.HeaderMatcher{keyed}
	}
}

// retries returns a policy that retries requests that reached no application and, if ruled is set, the failures that c.Retries lists.
func (u *upstream) retries(c *traffic.Choice, ruled bool) *routepb.RetryPolicy {
	on := []string{"connect-failure", "refused-stream", "reset-before-request", "retriable-headers"}
	out := &routepb.RetryPolicy{
		NumRetries:       count(connectAttempts - 1),
		RetriableHeaders: []*routepb.HeaderMatcher{header(l7.FieldError, regex(oneOf(l7.ConnectFailed.String(), l7.NoRoute.String())))},
		PerTryTimeout:    unlessOff(c.Timeouts.PerTry.Std()), HostSelectionRetryMaxAttempts: connectAttempts,
		RetryHostPredicate: []*routepb.RetryPolicy_RetryHostPredicate{{
			Name: "previous_hosts", ConfigType: &routepb.RetryPolicy_RetryHostPredicate_TypedConfig{TypedConfig: u.pack(&previouspb.PreviousHostsPredicate{})},
		}},
	}
	if ruled {
		r := &c.Retries
		out.NumRetries = count(r.Attempts - 1)
		if r.Backoff.Min > 0 {
			out.RetryBackOff = &routepb.RetryPolicy_RetryBackOff{BaseInterval: durationpb.New(r.Backoff.Min), MaxInterval: durationpb.New(r.Backoff.Max)}
		}
		for status := http.StatusBadRequest; status < 600; status++ {
			if r.OnStatus(status) {
				out.RetriableStatusCodes = append(out.RetriableStatusCodes, uint32(status))
			}
		}
		on = append(on, retryConditions(r)...)
	}
	out.RetryOn = strings.Join(on, ",")
	return out
}

func retryConditions(r *traffic.Retries) []string {
	on := []string{"retriable-status-codes"}
	if r.Reset || r.Timeout { // Envoy treats a per-try timeout as a reset
		on = append(on, "reset")
	}
	for code, name := range []string{1: "cancelled", 4: "deadline-exceeded", 8: "resource-exhausted", 13: "internal", 14: "unavailable"} {
		if name != "" && r.OnGRPC(code) {
			on = append(on, name)
		}
	}
	return on
}
