package xds

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	accesslogpb "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	mutationpb "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerpb "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	hcmpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlypb "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/proxy/l7"
)

// meshFields matches the headers that only proxies may send, including spellings that an application might confuse with them.
const meshFields = `mesh[-_].*|mesh.source|x[-_]forwarded[-_]client[-_]cert|x[-_]envoy[-_].*`

const (
	// defaultHeadBytes and defaultFields are mesh-proxy's defaults.
	defaultHeadBytes, defaultFields = 128 << 10, 1000
	// envoyFields is Envoy's default limit on the number of headers.
	envoyFields = 100
	// envoyResponseKiB is the smallest of Envoy's default limits on response header size.
	envoyResponseKiB = 60
)

// manager returns the HTTP connection manager settings shared by both directions. Paths are forwarded unchanged. changes are applied to each
// request before any filter sees it.
func (t *translator) manager(name string, changes []*mutationpb.HeaderMutation, filters ...*hcmpb.HttpFilter) *hcmpb.HttpConnectionManager {
	limits := t.plan.Limits
	// Otherwise, Envoy would report "https" to the application because of the hop between proxies.
	scheme := setField("x-forwarded-proto", "http")
	scheme.AppendAction = corepb.HeaderValueOption_ADD_IF_ABSENT
	changes = slices.Concat([]*mutationpb.HeaderMutation{removeFields(meshFields), change(scheme)}, changes)
	m := &hcmpb.HttpConnectionManager{
		StatPrefix: name, HttpFilters: filters,
		RouteSpecifier:                &hcmpb.HttpConnectionManager_Rds{Rds: &hcmpb.Rds{RouteConfigName: name, ConfigSource: t.ads()}},
		EarlyHeaderMutationExtensions: []*corepb.TypedExtensionConfig{t.extension("mesh-fields", &earlypb.HeaderMutation{Mutations: changes})},
		NormalizePath:                 wrapperspb.Bool(false), PathWithEscapedSlashesAction: hcmpb.HttpConnectionManager_KEEP_UNCHANGED,
		GenerateRequestId: wrapperspb.Bool(false), ServerHeaderTransformation: hcmpb.HttpConnectionManager_PASS_THROUGH,
		Proxy_100Continue:         true,
		HttpProtocolOptions:       &corepb.Http1ProtocolOptions{EnableTrailers: true},
		MaxRequestHeadersKb:       count(cmp.Or(limits.HeadBytes, defaultHeadBytes) >> 10),
		CommonHttpProtocolOptions: &corepb.HttpProtocolOptions{MaxHeadersCount: count(cmp.Or(limits.Fields, defaultFields))},
		RequestHeadersTimeout:     durationpb.New(time.Minute), StreamIdleTimeout: durationpb.New(limits.IdleTimeout.Or(0)),
		LocalReplyConfig: &hcmpb.LocalReplyConfig{},
	}
	for _, failure := range []struct {
		reason l7.Reason
		flags  []string
	}{
		{l7.NoHealthyInstance, []string{"UH", "NC"}},
		{l7.ConnectFailed, []string{"UF"}},
		{l7.RateLimited, []string{"RL"}},
		{l7.Overload, []string{"UO"}},
		{l7.Timeout, []string{"UT", "UMSDR"}},
		{l7.UpstreamProtocol, []string{"UPE"}},
		{l7.UpstreamReset, []string{"UC", "UR"}},
	} {
		m.LocalReplyConfig.Mappers = append(m.LocalReplyConfig.Mappers, reply(failure.reason, flagged(failure.flags...)))
	}
	return m
}

// flagged selects Envoy's local replies by response flag.
func flagged(flags ...string) *accesslogpb.AccessLogFilter {
	return &accesslogpb.AccessLogFilter{
		FilterSpecifier: &accesslogpb.AccessLogFilter_ResponseFlagFilter{ResponseFlagFilter: &accesslogpb.ResponseFlagFilter{Flags: flags}},
	}
}

// reply makes the selected local replies use the same status and reason as mesh-proxy.
func reply(reason l7.Reason, which *accesslogpb.AccessLogFilter) *hcmpb.ResponseMapper {
	return &hcmpb.ResponseMapper{
		Filter: which, StatusCode: count(reason.Status()), HeadersToAdd: []*corepb.HeaderValueOption{setField(l7.FieldError, reason.String())},
	}
}

func upgrades(protocols ...string) (all []*hcmpb.HttpConnectionManager_UpgradeConfig) {
	names := map[string]bool{}
	for _, name := range protocols {
		names[strings.ToLower(name)] = true
	}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		all = append(all, &hcmpb.HttpConnectionManager_UpgradeConfig{UpgradeType: name})
	}
	return all
}

func (t *translator) httpFilter(name string, m proto.Message) *hcmpb.HttpFilter {
	return &hcmpb.HttpFilter{Name: name, ConfigType: &hcmpb.HttpFilter_TypedConfig{TypedConfig: t.pack(m)}}
}

func (t *translator) networkFilter(name string, m proto.Message) *listenerpb.Filter {
	return &listenerpb.Filter{Name: name, ConfigType: &listenerpb.Filter_TypedConfig{TypedConfig: t.pack(m)}}
}

func (t *translator) listenerFilter(name string, m proto.Message) []*listenerpb.ListenerFilter {
	return []*listenerpb.ListenerFilter{{Name: name, ConfigType: &listenerpb.ListenerFilter_TypedConfig{TypedConfig: t.pack(m)}}}
}

// setField replaces a header. Envoy interprets the value as a format string; see verbatim.
func setField(name, format string) *corepb.HeaderValueOption {
	return &corepb.HeaderValueOption{Header: &corepb.HeaderValue{Key: name, Value: format}, AppendAction: corepb.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD}
}

func addField(name, format string) *corepb.HeaderValueOption {
	return &corepb.HeaderValueOption{Header: &corepb.HeaderValue{Key: name, Value: format}}
}

// verbatim escapes text for use as an Envoy format string.
func verbatim(text string) string { return strings.ReplaceAll(text, "%", "%%") }

func change(field *corepb.HeaderValueOption) *mutationpb.HeaderMutation {
	return &mutationpb.HeaderMutation{Action: &mutationpb.HeaderMutation_Append{Append: field}}
}

func removeFields(expression string) *mutationpb.HeaderMutation {
	return &mutationpb.HeaderMutation{Action: &mutationpb.HeaderMutation_RemoveOnMatch_{
		RemoveOnMatch: &mutationpb.HeaderMutation_RemoveOnMatch{KeyMatcher: regex(expression)},
	}}
}
