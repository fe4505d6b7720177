package traffic

import (
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/httptoken"
)

const (
	maxFault       = 24 * time.Hour
	maxHeaderValue = 4096
)

// Validate checks the spec in isolation and reports every problem; see catalog.FieldErrors. Review checks its references.
func (r Route) Validate() error {
	var c checker
	c.spec(r.Namespace, r.Name, r)
	c.sources("override_from", r.OverrideFrom)
	if len(r.Rules)+len(r.OverrideFrom) == 0 {
		c.Add("rules", "missing: add at least one rule, or delete the route")
	}
	c.atMost("rules", len(r.Rules), maxRules)
	for i := range r.Rules[:min(len(r.Rules), maxRules)] {
		at, rule := index("rules", i)+".", &r.Rules[i]
		if rule.Name != "" && slices.ContainsFunc(r.Rules[:i], func(o Rule) bool { return o.Name == rule.Name }) {
			c.Add(at+"name", "duplicate rule name %q: choose a different name", rule.Name)
		}
		c.rule(at, rule)
		c.ruleLimit(at, r.Ref(), rule)
		c.split(at+"to", r.Ref(), rule.To)
	}
	return c.Err()
}

func (c *checker) rule(at string, r *Rule) {
	c.optionalLabel(at+"name", r.Name)
	c.atMost(at+"ports", len(r.Ports), maxList)
	for i, port := range r.Ports {
		c.Under(index(at+"ports", i), catalog.CheckLabel(port))
	}
	c.match(at+"match", &r.Match)
	c.stickyKey(at+"sticky", r.Sticky)
	c.settings(at, r.settings())
	if r.Timeouts.Connect != nil {
		c.Add(at+"timeouts.connect", "cannot be set per rule, because all rules share connections: set it in the service_policy")
	}
	c.headers(at+"request_headers", r.RequestHeaders)
	c.headers(at+"response_headers", r.ResponseHeaders)
	if r.Rewrite != nil {
		c.rewrite(at+"rewrite", *r.Rewrite, r)
	}
	if r.Redirect != nil {
		c.redirect(at+"redirect", r)
	}
	if m := r.Mirror; m != nil {
		c.backend(at+"mirror", m.Backend, true)
		c.percent(at+"mirror.percent", m.Percent)
		c.Under(at+"mirror", intentions.Rule{Action: intentions.Allow, Methods: m.Methods}.Validate())
		c.headers(at+"mirror.request_headers", m.RequestHeaders)
	}
	if r.Fault != nil {
		c.fault(at+"fault", r.Fault)
	}
}

func (c *checker) sources(at string, all Sources) {
	c.atMost(at, len(all), maxList)
	for i, s := range all {
		if key, err := intentions.ParseKey(s, "*"); err != nil || key.SourceTrustDomain != "" || s == "*/*" {
			c.Add(index(at, i), "invalid source %q: expected \"service\", \"namespace/service\", \"namespace/*\" or \"*\"", s)
		}
	}
}

func (c *checker) split(at string, own catalog.Name, to []Destination) {
	c.atMost(at, len(to), maxList)
	seen := map[Target]bool{}
	for i, d := range to {
		at := index(at, i)
		local, _ := d.withoutPeer()
		c.backend(at, local, false)
		c.between(at+".weight", d.weight(), 0, MaxWeight)
		if d.Weight == nil && len(to) > 1 {
			c.Add(at+".weight", "missing: each destination needs a weight when there is more than one")
		}
		ref := d.ref(own)
		t := Target{Peer: ref.Peer, Service: ref.Service, Port: d.Port, Subset: d.Subset}
		if seen[t] {
			c.Add(at, "is listed twice: merge the entries and add up their weights")
		}
		seen[t] = true
	}
	if len(to) > 0 && !slices.ContainsFunc(to, func(d Destination) bool { return d.weight() != 0 }) {
		c.Add(at, "every weight is 0, so requests have nowhere to go: set at least one weight above 0")
	}
}

func (c *checker) rewrite(at string, w Rewrite, r *Rule) {
	if _, err := intentions.NormalizeHost(w.Host); w.Host != "" && err != nil {
		c.Add(at+".host", "invalid host %q: use a name such as \"api.example.com\"", w.Host)
	}
	c.path(at+".path", w.Path)
	c.path(at+".path_prefix", w.PathPrefix)
	switch {
	case w == Rewrite{} && (r.Redirect == nil || r.Redirect.Scheme == ""):
		c.Add(at, "has no effect: set host, path or path_prefix")
	case w.Path != "" && w.PathPrefix != "":
		c.Add(at, "path and path_prefix are mutually exclusive: remove one")
	case w.PathPrefix != "" && r.Match.PathPrefix == "":
		c.Add(at+".path_prefix", "requires match.path_prefix, which it replaces: add one, or use \"/\" to match all paths")
	}
}

func (c *checker) path(at, path string) {
	switch normal, err := intentions.NormalizePath(path); {
	case path == "":
	case err != nil:
		c.Add(at, "invalid path %q: must start with \"/\" and have no query string", path)
	case normal != path:
		c.Add(at, "%q is not normalized: use %q", path, normal)
	}
}

func (c *checker) redirect(at string, r *Rule) {
	c.rewrite(at, r.Redirect.Rewrite, r)
	oneOf(c, at+".scheme", r.Redirect.Scheme, "http", "https")
	if !slices.Contains([]int{301, 302, 303, 307, 308}, r.Redirect.Code()) {
		c.Add(at+".status", "invalid redirect status %d: must be 301, 302, 303, 307 or 308", r.Redirect.Status)
	}
	if len(r.To) > 0 || r.Rewrite != nil || r.RequestHeaders != nil || r.Mirror != nil || r.Fault != nil {
		c.Add(at, "a redirect does not forward the request: remove to, rewrite, request_headers, mirror and fault")
	}
}

func (c *checker) headers(at string, h *HeaderChange) {
	if h == nil {
		return
	}
	c.atMost(at, len(h.Set)+len(h.Add)+len(h.Remove), maxList)
	c.headerValues(at+".set.", h.Set)
	c.headerValues(at+".add.", h.Add)
	for i, name := range h.Remove {
		c.headerName(index(at+".remove", i), name)
	}
}

func (c *checker) headerValues(at string, values map[string]string) {
	seen := map[string]bool{}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		c.headerName(at+name, name)
		if v := values[name]; len(v) > maxHeaderValue || strings.ContainsFunc(v, unicode.IsControl) || strings.TrimSpace(v) != v {
			c.Add(at+name, "must be a single line of at most %d bytes, without leading or trailing spaces", maxHeaderValue)
		}
		if seen[strings.ToLower(name)] {
			c.Add(at+name, "is specified twice (header names are case-insensitive): remove one")
		}
		seen[strings.ToLower(name)] = true
	}
}

// reservedHeaders control message framing, are hop-by-hop, or carry values that the proxies vouch for.
var reservedHeaders = []string{
	"connection", "content-length", "expect", "grpc-timeout", "http2-settings", "keep-alive", "proxy-connection", "te", "trailer",
	"transfer-encoding", "upgrade", "x-forwarded-client-cert",
}

func (c *checker) headerName(at, name string) {
	switch read := strings.ReplaceAll(strings.ToLower(name), "_", "-"); { // many applications read "_" as "-"
	case !httptoken.Valid(name):
		c.Add(at, "invalid header name %q: use a name such as \"x-team\"", name)
	case read == "host":
		c.Add(at, "to change the Host header, use rewrite = { host = ... } instead")
	case strings.HasPrefix(read, "mesh-") || slices.Contains(reservedHeaders, read):
		c.Add(at, "%s is managed by the proxies and cannot be changed: remove it", name)
	}
}

func (c *checker) fault(at string, f *Fault) {
	c.percent(at+".percent", f.Percent)
	c.Timeout(at+".delay", f.Delay)
	c.between(at+".status", f.Status, 400, 599)
	oneOf(c, at+".grpc_status", f.GRPCStatus, grpcCodes[1:]...)
	if n := count(f.Status != 0, f.GRPCStatus != "", f.Reset); n > 1 || n == 0 && f.Delay == 0 {
		c.Add(at, "specify a delay, a failure (one of status, grpc_status and reset), or both")
	}
	if f.For <= 0 || f.For.Std() > maxFault {
		c.Add(at+".for", "a fault must have a time limit: specify a duration of at most \"24h\"")
	}
}

func (c *checker) percent(at string, p *float64) {
	if p != nil && (*p < 0 || *p > 100) {
		c.Add(at, "%v is out of range: must be between 0 and 100", *p)
	}
}
