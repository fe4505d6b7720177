package xds

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	mutationpb "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rlsconfigpb "github.com/envoyproxy/go-control-plane/envoy/config/ratelimit/v3"
	routepb "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	authzpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	limitpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ratelimit/v3"
	hcmpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	metadatapb "github.com/envoyproxy/go-control-plane/envoy/type/metadata/v3"
	typepb "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/l7"
)

// authorizerFilter is the filter name that routes use to disable it.
const authorizerFilter = "authorizer"

// protectedHeaders matches the headers that an authorizer can't change: those used by intentions, framing headers, and mesh headers.
const protectedHeaders = `:.*|host|content-length|transfer-encoding|connection|keep-alive|proxy-connection|te|upgrade|` + meshFields

// callouts are the external services consulted for requests to a port. Each may be nil.
type callouts struct {
	authorizer *traffic.ExtAuthz
	limiter    *traffic.RateLimitService
}

// calloutFilters returns the filters that run after the intentions. The authorizer fails closed, and the rate limiter fails open. The
// authorizer runs first, so that limits are keyed on the headers that it sets rather than on the caller's.
func (t *translator) calloutFilters(in proxy.Inbound, c callouts) (all []*hcmpb.HttpFilter) {
	if z := c.authorizer; z != nil {
		all = append(all, t.httpFilter(authorizerFilter, &authzpb.ExtAuthz{
			Services:      &authzpb.ExtAuthz_GrpcService{GrpcService: t.remote(in, z.Remote, traffic.AuthzTimeout)},
			StatusOnError: &typepb.HttpStatus{Code: typepb.StatusCode_ServiceUnavailable}, ValidateMutations: true,
			DisallowedHeaders:          &matcherpb.ListStringMatcher{Patterns: []*matcherpb.StringMatcher{prefix(fieldPeer)}},
			DecoderHeaderMutationRules: &mutationpb.HeaderMutationRules{DisallowExpression: &matcherpb.RegexMatcher{Regex: protectedHeaders}},
		}))
	}
	all = append(all, t.metadata(c.limiter))
	if s := c.limiter; s != nil {
		all = append(all, t.httpFilter("rate-limit-service", &limitpb.RateLimit{
			Domain: s.Domain, Timeout: durationpb.New(cmp.Or(s.Timeout.Std(), traffic.RateLimitTimeout)),
			RateLimitedAsResourceExhausted: true, DisableXEnvoyRatelimitedHeader: true,
			RateLimitService: &rlsconfigpb.RateLimitServiceConfig{GrpcService: t.remote(in, s.Remote, traffic.RateLimitTimeout)},
		}))
	}
	return all
}

// authorizerReply adds the reason to an authorizer's otherwise unchanged response. Envoy uses the same flag for a denial and a failure.
func authorizerReply() *hcmpb.ResponseMapper {
	reason := fmt.Sprintf("%%CEL(response.code_details == 'ext_authz_denied' ? '%s' : '%s')%%", l7.AuthzDenied, l7.AuthzUnavailable)
	return &hcmpb.ResponseMapper{Filter: flagged("UAEX"), HeadersToAdd: []*corepb.HeaderValueOption{setField(l7.FieldError, reason)}}
}

// remote adds the cluster for a callout service. The name appears in the listener, so it must not depend on the instances.
func (t *translator) remote(in proxy.Inbound, r traffic.Remote, usual time.Duration) *corepb.GrpcService {
	called, inMesh := proxy.RemoteCluster(serviceOf(in.Service), r)
	name, authority := "ask/"+called, r.Address
	if service, _ := r.Ref(); inMesh {
		authority = service.Name
		t.remoteService(name, proxy.Listener{Source: in.Service, Cluster: called})
	} else {
		name = "ask/" + r.Address
		t.application(name, entrance{Inbound: proxy.Inbound{Local: r.Address}}).TypedExtensionProtocolOptions = t.protocolOptions(wireHTTP2, nil)
	}
	return &corepb.GrpcService{
		TargetSpecifier: &corepb.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corepb.GrpcService_EnvoyGrpc{ClusterName: name, Authority: authority}},
		Timeout:         durationpb.New(cmp.Or(r.Timeout.Std(), usual)),
	}
}

// remoteService uses one instance per host from the default subset. If there are none, it adds no cluster, and calls fail.
func (t *translator) remoteService(name string, l proxy.Listener) {
	if t.clusters[l.Cluster] == nil {
		return
	}
	u := t.upstream(l)
	if u == nil {
		return
	}
	choice := u.router.Spread(u.router.Actions[len(u.router.Actions)-1], u)[0].Choice
	c, instances := u.instances(choice.Target)
	if len(instances) == 0 {
		return
	}
	slices.SortStableFunc(instances, func(a, b proxy.Endpoint) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), cmp.Compare(a.Address, b.Address))
	})
	instances = slices.CompactFunc(instances, func(a, b proxy.Endpoint) bool { return a.Address == b.Address })
	t.out.Resources.add(Clusters, name, u.cluster(name, c, choice, wireHTTP2))
	t.out.Resources.add(Endpoints, name, t.assignment(name, instances, func(e proxy.Endpoint) int { return e.Tier }))
}

// calloutRoutes returns the routes to use instead of deliver. Callout services receive the path and host verbatim, so both must already be
// in the form that mesh-proxy would send.
func (t *translator) calloutRoutes(deliver *routepb.Route, c callouts) (all []*routepb.Route) {
	if c.limiter != nil {
		deliver.GetRoute().RateLimits = descriptors(c.limiter)
	}
	if c.authorizer == nil && !countsPaths(c.limiter) {
		return []*routepb.Route{deliver}
	}
	authorize := func(route *routepb.Route, asks bool) *routepb.Route {
		if c.authorizer != nil {
			own := &authzpb.ExtAuthzPerRoute{Override: &authzpb.ExtAuthzPerRoute_Disabled{Disabled: true}}
			if asks {
				own.Override = &authzpb.ExtAuthzPerRoute_CheckSettings{CheckSettings: &authzpb.CheckSettings{ContextExtensions: c.authorizer.Context}}
			}
			route.TypedPerFilterConfig = map[string]*anypb.Any{authorizerFilter: t.pack(own)}
		}
		return route
	}
	add := func(paths string, asks bool) {
		route := proto.CloneOf(deliver)
		route.Match = &routepb.RouteMatch{
			PathSpecifier: &routepb.RouteMatch_SafeRegex{SafeRegex: &matcherpb.RegexMatcher{Regex: paths}},
			Headers:       []*routepb.HeaderMatcher{header(":path", regex(`(?:`+plainPath+`)(?:\?.*)?`)), header(":authority", regex(plainHost))},
		}
		all = append(all, authorize(route, asks))
	}
	if z := c.authorizer; z != nil && len(z.ExceptPaths) > 0 {
		add(t.pathSet(z.ExceptPaths, false), false)
	}
	if z := c.authorizer; z != nil && len(z.Paths) > 0 {
		add(t.pathSet(z.Paths, true), true)
		add(`[^%]*`, false) // an encoded path may be in the set once decoded
	}
	add(`.*`, true)
	rest := refuse(everything(), l7.BadRequest, "the request is subject to an external check, so Envoy requires a normalized path and host")
	return append(all, authorize(rest, false))
}

// pathSet returns a regular expression for the patterns of an intentions.PathSet. If lenient is set, it ignores case and a trailing slash.
func (t *translator) pathSet(patterns []string, lenient bool) string {
	var ways []string
	for _, pattern := range patterns {
		text, isPrefix, err := intentions.ParsePathPattern(pattern)
		t.check(err)
		if lenient {
			text, err = url.PathUnescape(text)
			t.check(err)
			text = strings.ToLower(strings.ToUpper(text))
			ways = append(ways, regexp.QuoteMeta(strings.TrimSuffix(text, "/"))+"/?")
		}
		if text = regexp.QuoteMeta(text); isPrefix {
			text += ".*"
		}
		ways = append(ways, text)
	}
	if lenient {
		return "(?i)" + strings.ToValidUTF8(strings.Join(ways, "|"), ".")
	}
	return strings.Join(ways, "|")
}

func countsPaths(s *traffic.RateLimitService) bool {
	return s != nil && slices.ContainsFunc(s.Descriptors, func(d traffic.Descriptor) bool {
		return slices.ContainsFunc(d.Entries, func(e traffic.DescriptorEntry) bool { return e.From == traffic.FromPath })
	})
}

func descriptors(s *traffic.RateLimitService) (all []*routepb.RateLimit) {
	for _, d := range s.Descriptors {
		limit := &routepb.RateLimit{}
		for _, e := range d.Entries {
			limit.Actions = append(limit.Actions, descriptorEntry(e))
		}
		all = append(all, limit)
	}
	return all
}

func descriptorEntry(e traffic.DescriptorEntry) *routepb.RateLimit_Action {
	if e.Value != "" {
		return &routepb.RateLimit_Action{ActionSpecifier: &routepb.RateLimit_Action_GenericKey_{
			GenericKey: &routepb.RateLimit_Action_GenericKey{DescriptorKey: e.Key, DescriptorValue: e.Value},
		}}
	}
	return &routepb.RateLimit_Action{ActionSpecifier: &routepb.RateLimit_Action_Metadata{Metadata: &routepb.RateLimit_Action_MetaData{
		DescriptorKey: e.Key, DefaultValue: traffic.NoValue,
		MetadataKey: &metadatapb.MetadataKey{Key: metadataSpace, Path: []*metadatapb.MetadataKey_PathSegment{{
			Segment: &metadatapb.MetadataKey_PathSegment_Key{Key: countedHeader(e)},
		}}},
	}}}
}

// countedHeader returns the header that holds an entry's value, or "". The value reaches the filter as metadata with the same name, because
// only metadata supports a default and can have its query stripped.
func countedHeader(e traffic.DescriptorEntry) string {
	name := cmp.Or(strings.ToLower(e.Header), map[traffic.RequestPart]string{traffic.FromSource: fieldPeer, traffic.FromMethod: ":method", traffic.FromPath: ":path"}[e.From])
	if name == "host" {
		return ":authority"
	}
	return name
}
