package otlp

import (
	"cmp"
	"maps"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	resourcepb "go.opentelemetry.io/proto/otlp/resource/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/tracing"
)

// schemaURL names the version of OpenTelemetry's semantic conventions that this file follows.
const schemaURL = "https://opentelemetry.io/schemas/1.45.0"

type attributes []*commonpb.KeyValue

// text adds a value unless it is empty.
func (a *attributes) text(key, value string) {
	if value != "" {
		*a = append(*a, &commonpb.KeyValue{Key: key, Value: &commonpb.AnyValue{Value: &commonpb.AnyValue_StringValue{StringValue: value}}})
	}
}

// number adds a value unless it is below least.
func (a *attributes) number(key string, value, least int) {
	if value >= least {
		*a = append(*a, &commonpb.KeyValue{Key: key, Value: &commonpb.AnyValue{Value: &commonpb.AnyValue_IntValue{IntValue: int64(value)}}})
	}
}

func (a *attributes) boolean(key string, value bool) {
	*a = append(*a, &commonpb.KeyValue{Key: key, Value: &commonpb.AnyValue{Value: &commonpb.AnyValue_BoolValue{BoolValue: value}}})
}

// mark adds a value if it is true.
func (a *attributes) mark(key string, value bool) {
	if value {
		a.boolean(key, true)
	}
}

// resource describes the proxy acting for a service, so that backends show the services rather than one proxy between them all.
func (e *Exporter) resource(of spiffe.ID) *resourcepb.Resource {
	all := map[string]string{
		"service.name": of.Name, "service.namespace": of.Namespace, "service.instance.id": "mesh-proxy@" + e.host.Node,
		"host.name": e.host.Node, "mesh.zone": e.host.Zone, "mesh.trust_domain": of.TrustDomain,
	}
	maps.Copy(all, e.cfg.Attributes)
	var a attributes
	for _, key := range slices.Sorted(maps.Keys(all)) {
		a.text(key, all[key])
	}
	return &resourcepb.Resource{Attributes: a}
}

func (e *Exporter) scope() *commonpb.InstrumentationScope {
	return &commonpb.InstrumentationScope{Name: "mesh-proxy", Version: e.host.Version}
}

// serviceName returns NAMESPACE/SERVICE for a service in the local trust domain, and the full SPIFFE ID otherwise.
func serviceName(id, local spiffe.ID) string {
	switch {
	case id.IsZero():
		return ""
	case id.Kind == spiffe.KindService && id.TrustDomain == local.TrustDomain:
		return id.Namespace + "/" + id.Name
	default:
		return id.String()
	}
}

func route(c *tracing.Call) string {
	if c.Prefix {
		return c.Route + "*"
	}
	return c.Route
}

// callAttributes returns the attributes that spans and metrics share.
func callAttributes(c *tracing.Call) (a attributes) {
	if c.Method == "" {
		a.boolean("otel.metric.overflow", true)
		return a
	}
	if c.GRPC {
		a.text("rpc.system.name", "grpc")
		a.text("rpc.method", c.Method)
		a.text("rpc.status_code", c.Code)
	} else {
		a.text("http.request.method", c.Method)
		a.number("http.response.status_code", c.Status, 1)
		a.text("url.scheme", "http") // as the applications see it
	}
	if c.Server {
		a.text("http.route", route(c))
	} else {
		a.text("url.template", route(c))
		a.text("server.address", c.Destination.Name) // the application itself connected to 127.0.0.1
		a.number("server.port", int(c.Port), 1)
	}
	if c.Failed {
		a.text("error.type", cmp.Or(c.Reason, c.Code, strconv.Itoa(c.Status)))
	}
	a.text("mesh.source", serviceName(c.Source, c.Local()))
	a.text("mesh.destination", serviceName(c.Destination, c.Local()))
	a.text("mesh.reason", c.Reason)
	return a
}

func spanName(c *tracing.Call) string {
	method := c.Method
	if method == tracing.Other {
		if method = "HTTP"; c.GRPC {
			method = "grpc"
		}
	}
	return strings.TrimSpace(method + " " + route(c))
}

func (e *Exporter) spanAttributes(s *tracing.Span) attributes {
	a := callAttributes(&s.Call)
	switch query := e.redact(s.Query); {
	case s.GRPC:
		a.text("rpc.method_original", s.Original)
	case s.Server:
		a.text("url.path", s.Path)
		a.text("url.query", query)
	default:
		a.text("url.full", "http://"+s.Authority+s.Path+strings.TrimSuffix("?"+query, "?"))
	}
	if !s.GRPC {
		a.text("http.request.method_original", s.Original)
	}
	if s.HTTP2 {
		a.text("network.protocol.version", "2")
	} else {
		a.text("network.protocol.version", "1.1")
	}
	if peer, err := netip.ParseAddrPort(s.Peer); err == nil {
		a.text("network.peer.address", peer.Addr().String())
		a.number("network.peer.port", int(peer.Port()), 1)
	}
	a.number("http.request.resend_count", s.Resends, 1)
	a.number("mesh.attempts", s.Attempts, 1)
	a.boolean("mesh.delivered", s.Delivered)
	a.text("mesh.intention", s.Intention)
	a.number("mesh.rule", s.Rule-1, 0) // as in the access log
	a.text("mesh.authz.result", s.Authz)
	a.number("mesh.authz.duration_us", int(s.AuthzDuration.Microseconds()), 1)
	a.text("mesh.node", s.Node)
	a.text("mesh.instance", s.Instance)
	a.text("mesh.subset", s.Subset)
	a.text("mesh.not_retried", s.Why)
	a.text("mesh.error_id", s.ErrorID)
	a.mark("mesh.injected", s.Injected)
	a.mark("mesh.mirror", s.Mirror)
	a.mark("mesh.unsampled", s.Unsampled)
	return a
}

// redact replaces the values of parameters that may be credentials: the ones listed in the semantic conventions, any with a
// similar name, and the ones in Config.RedactQuery.
func (e *Exporter) redact(query string) string {
	parameters := strings.Split(query, "&")
	for i, parameter := range parameters {
		written, _, hasValue := strings.Cut(parameter, "=")
		name, err := url.QueryUnescape(written)
		name = strings.ToLower(name)
		secret := err != nil || name == "sig" || name == "code" ||
			slices.ContainsFunc([]string{"signature", "credential", "token", "key", "secret", "pass", "auth", "session", "jwt"},
				func(word string) bool { return strings.Contains(name, word) }) ||
			slices.ContainsFunc(e.cfg.RedactQuery, func(listed string) bool { return listed == "*" || strings.EqualFold(listed, name) })
		if secret = secret || containsJWT(parameter); secret && hasValue && !containsJWT(written) {
			parameters[i] = written + "=REDACTED"
		} else if secret && parameter != "" {
			parameters[i] = "REDACTED"
		}
	}
	return strings.Join(parameters, "&")
}

// jwtStart matches the start of a JSON object in base64.
var jwtStart = regexp.MustCompile(`e(?:yJ|yA|wo|w0|wk)[\w-]{12}`)

// containsJWT reports whether a query parameter appears to contain a JWT. The name isn't enough, because a JWT provider
// can use any parameter, and a caller's host doesn't know the destination's providers.
func containsJWT(parameter string) bool {
	plain, _ := url.QueryUnescape(parameter)
	return jwtStart.MatchString(parameter) || jwtStart.MatchString(plain)
}

func unixNano(t int64) uint64 { return uint64(max(t, 0)) }

func (e *Exporter) span(s *tracing.Span) *tracepb.Span {
	const sampled = 1
	out := &tracepb.Span{
		TraceId: s.Trace[:], SpanId: s.ID[:], TraceState: s.State, Flags: sampled, Name: spanName(&s.Call), Kind: tracepb.Span_SPAN_KIND_CLIENT,
		StartTimeUnixNano: unixNano(s.Start), EndTimeUnixNano: unixNano(s.Start + int64(s.Duration)), Attributes: e.spanAttributes(s),
	}
	if !s.Parent.IsZero() {
		out.ParentSpanId = s.Parent[:]
	}
	if s.Server {
		out.Kind = tracepb.Span_SPAN_KIND_SERVER
	} else if s.Encloses {
		out.Kind = tracepb.Span_SPAN_KIND_INTERNAL
	}
	if s.Failed {
		out.Status = &tracepb.Status{Code: tracepb.Status_STATUS_CODE_ERROR, Message: s.Reason}
	}
	return out
}

func (e *Exporter) tracesData(spans []*tracing.Span) *tracepb.TracesData {
	data, scopes := &tracepb.TracesData{}, map[spiffe.ID]*tracepb.ScopeSpans{}
	for _, s := range spans {
		scope := scopes[s.Local()]
		if scope == nil {
			scope = &tracepb.ScopeSpans{Scope: e.scope(), SchemaUrl: schemaURL}
			scopes[s.Local()] = scope
			data.ResourceSpans = append(data.ResourceSpans, &tracepb.ResourceSpans{Resource: e.resource(s.Local()), ScopeSpans: []*tracepb.ScopeSpans{scope}})
		}
		scope.Spans = append(scope.Spans, e.span(s))
	}
	return data
}
