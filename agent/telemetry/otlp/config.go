// Package otlp exports spans and duration metrics from a host's proxies to an OpenTelemetry collector
// over gRPC or HTTP.
package otlp

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http/httpguts"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/tracing"
)

const (
	protocolGRPC = "grpc"
	protocolHTTP = "http"
	// grpcPort is the registered port for OTLP over gRPC.
	grpcPort = "4317"

	defaultSample   = 0.01
	defaultFailures = 10
	maxFailures     = 1000
	defaultInterval = time.Minute
)

// Config is the tracing block in agent.hcl.
type Config struct {
	// OTLP is the collector's URL. The scheme determines whether TLS is used.
	OTLP string `json:"otlp"`
	// Protocol is grpc or http. The default is grpc for port 4317 and http otherwise.
	Protocol string `json:"protocol,omitempty" keyword:"lower"`
	// Sample, Propagators, Consistent and FailuresPerSecond are as in proxy.Tracing; nil selects the default.
	Sample            *float64 `json:"sample,omitzero"`
	Propagators       []string `json:"propagators,omitempty" keyword:"lower"`
	Consistent        bool     `json:"consistent,omitzero"`
	FailuresPerSecond *int     `json:"failures_per_second,omitzero"`
	// Metrics controls whether durations are exported. By default, they are exported as long as the collector accepts metrics.
	Metrics         *bool            `json:"metrics,omitzero"`
	MetricsInterval catalog.Duration `json:"metrics_interval,omitzero"`
	// Attributes are added to every resource.
	Attributes map[string]string `json:"attributes,omitempty"`
	// RedactQuery lists additional query parameters whose values are redacted; "*" matches all.
	RedactQuery []string `json:"redact_query,omitempty"`

	// Headers are sent with each export, along with the "NAME: VALUE" lines in HeadersFile. Their values are secrets.
	Headers     map[string]string `json:"headers,omitempty"`
	HeadersFile string            `json:"headers_file,omitempty"`
	// CAFile contains the roots that verify the collector, instead of the system roots. CertFile and KeyFile identify the agent.
	CAFile     string `json:"ca_file,omitempty"`
	CertFile   string `json:"cert_file,omitempty"`
	KeyFile    string `json:"key_file,omitempty"`
	ServerName string `json:"server_name,omitempty"`
}

// Plan returns the proxy's tracing settings, or nil if c is nil.
func (c *Config) Plan() *proxy.Tracing {
	if c == nil {
		return nil
	}
	return &proxy.Tracing{
		Sample: *cmp.Or(c.Sample, new(defaultSample)), Propagators: c.Propagators, Consistent: c.Consistent,
		FailuresPerSecond: *cmp.Or(c.FailuresPerSecond, new(defaultFailures)), Metrics: *cmp.Or(c.Metrics, new(true)),
	}
}

// endpoint returns the base URL, without a signal's path, and the protocol. The URL is empty if it can't be parsed.
func (c *Config) endpoint() (base *url.URL, protocol string) {
	base, err := url.Parse(c.OTLP)
	if err != nil {
		base = &url.URL{}
	}
	path, whole := strings.CutSuffix(strings.TrimRight(base.Path, "/"), traces().path)
	if base.Path, protocol = path, protocolHTTP; base.Port() == grpcPort && !whole {
		protocol = protocolGRPC
	}
	return base, cmp.Or(strings.TrimSuffix(c.Protocol, "/protobuf"), protocol) // accept the OTEL_EXPORTER_OTLP_PROTOCOL spelling
}

// Validate reports every problem as catalog.FieldErrors. It never quotes a value that may be a secret.
func (c *Config) Validate() error {
	var p catalog.Problems
	c.validateConnection(&p)
	plan := c.Plan()
	if plan.Sample < 0 || plan.Sample > 1 {
		p.Add("sample", "invalid sample rate %v: must be between 0 and 1, such as 0.01 for 1%%", plan.Sample)
	}
	if plan.FailuresPerSecond < 0 || plan.FailuresPerSecond > maxFailures {
		p.Add("failures_per_second", "invalid value %d: must be between 0 and %d", plan.FailuresPerSecond, maxFailures)
	}
	for i, name := range c.Propagators {
		if !slices.Contains(tracing.Propagators(), name) {
			p.Add(fmt.Sprintf("propagators[%d]", i), "unknown propagator %q: must be one of %s", name, strings.Join(tracing.Propagators(), ", "))
		}
	}
	if c.Consistent && len(c.Propagators) > 0 && !slices.Contains(c.Propagators, "tracecontext") {
		p.Add("consistent", "requires tracestate: add tracecontext to propagators")
	}
	if d := c.MetricsInterval.Std(); d != 0 && (d < time.Second || d > 10*time.Minute) {
		p.Add("metrics_interval", "invalid interval %s: must be between 1s and 10m", d)
	}
	for _, name := range []string{"", "service.name"} {
		if _, ok := c.Attributes[name]; ok {
			p.Add("attributes", "%q cannot be overridden: remove it", name)
		}
	}
	return p.Err()
}

func (c *Config) validateConnection(p *catalog.Problems) {
	base, protocol := c.endpoint()
	port, err := strconv.ParseUint(cmp.Or(base.Port(), "80"), 10, 16)
	switch {
	case base.Scheme != "http" && base.Scheme != "https" || base.Hostname() == "" || err != nil || port == 0:
		p.Add("otlp", `must be the collector's URL, such as "http://127.0.0.1:4317"; use https:// for TLS`)
	case base.User != nil || base.RawQuery != "" || base.Fragment != "":
		p.Add("otlp", "must not contain user info or a query: put credentials in headers or headers_file")
	case protocol != protocolGRPC && protocol != protocolHTTP:
		p.Add("protocol", "unknown protocol %q: must be grpc or http", c.Protocol)
	case protocol == protocolGRPC && base.Path != "":
		p.Add("otlp", `a gRPC URL cannot have a path: remove it, or set protocol = "http"`)
	case base.Scheme == "http" && c.CAFile+c.CertFile+c.ServerName != "":
		p.Add("otlp", "must use https:// when ca_file, cert_file or server_name is set")
	}
	if (c.CertFile == "") != (c.KeyFile == "") {
		p.Add("cert_file", "cert_file and key_file must be set together")
	}
	for _, file := range [][2]string{{"headers_file", c.HeadersFile}, {"ca_file", c.CAFile}, {"cert_file", c.CertFile}, {"key_file", c.KeyFile}} {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			p.Add(file[0], "must be an absolute path")
		}
	}
	for _, name := range slices.Sorted(maps.Keys(c.Headers)) {
		if !validHeader(name, c.Headers[name]) {
			p.Add("headers", "invalid header %q: the name must not contain spaces or be reserved by the protocol, and the value must be printable ASCII", name)
		}
	}
}

func validHeader(name, value string) bool {
	name = strings.ToLower(name)
	return httpguts.ValidHeaderFieldName(name) && name != "host" && !strings.HasPrefix(name, "content-") && !strings.HasPrefix(name, "grpc-") &&
		!strings.ContainsFunc(value, func(r rune) bool { return r < ' ' || r > '~' })
}
