package catalog

import (
	"cmp"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/httptoken"
)

// Limits and defaults for health checks, matching Consul's.
const (
	// MinCheckInterval is the shortest interval between two runs of a check.
	MinCheckInterval = Duration(time.Second)
	// DefaultCheckTimeout is how long one run may take.
	DefaultCheckTimeout = Duration(10 * time.Second)
	// maxCheckCount limits the success and failure thresholds.
	maxCheckCount = 1000
	// maxCheckBody bounds the body of a request.
	maxCheckBody = 64 << 10
	// maxGRPCService bounds the service name in a grpc check.
	maxGRPCService = 256
	// maxCheckSpan bounds interval, timeout and ttl.
	maxCheckSpan = Duration(24 * time.Hour)
)

// A CheckKind is the type of a health check: http, tcp, udp, grpc, command or ttl.
type CheckKind string

// The kinds of checks.
const (
	CheckHTTP    CheckKind = "http"
	CheckTCP     CheckKind = "tcp"
	CheckUDP     CheckKind = "udp"
	CheckGRPC    CheckKind = "grpc"
	CheckCommand CheckKind = "command"
	CheckTTL     CheckKind = "ttl"
)

// checkType declares one kind of check. Validation, labels, the import from Consul and the
// rule for protected ports all follow from it.
type checkType struct {
	kind CheckKind
	// address returns the field with the host:port to check. It is nil for http, which has a URL, and for command and ttl.
	address func(*Check) *string
	// handshakeOnly is true if the check sends no data, apart from a TLS handshake. Only such a check may reach a port that
	// another service protects.
	handshakeOnly bool
}

// checkTypes lists all kinds of checks. Each but ttl also needs a probe in agent/check.
func checkTypes() []checkType {
	return []checkType{
		{kind: CheckHTTP},
		{kind: CheckTCP, address: func(c *Check) *string { return &c.TCP }, handshakeOnly: true},
		{kind: CheckUDP, address: func(c *Check) *string { return &c.UDP }, handshakeOnly: true},
		{kind: CheckGRPC, address: func(c *Check) *string { return &c.GRPC }},
		{kind: CheckCommand},
		{kind: CheckTTL},
	}
}

// target returns the value of c's field for this kind, or "" if it isn't set.
func (t checkType) target(c Check) string {
	switch {
	case t.address != nil:
		return *t.address(&c)
	case t.kind == CheckHTTP:
		return c.HTTP
	case t.kind == CheckCommand && len(c.Command) > 0:
		return strconv.Quote(c.Command[0]) // quoted, so that an empty program is reported as such
	case t.kind == CheckTTL && c.TTL != 0:
		return c.TTL.String()
	default:
		return ""
	}
}

// CheckKindNames lists all kinds of checks for a message, such as "http, tcp, udp, grpc, command and ttl".
func CheckKindNames() string {
	var names []string
	for _, t := range checkTypes() {
		names = append(names, string(t.kind))
	}
	last := len(names) - 1
	return strings.Join(names[:last], ", ") + " and " + names[last]
}

// A Check is a health check that the agent runs for one instance. It behaves like the Consul check of the
// same kind, and by default is critical until its first result.
//
// An http check sends a request to a URL: 2xx is passing, 429 is warning, and anything else is critical.
// A tcp check connects to host:port, and is passing if the connection is
// accepted. A udp check sends an empty datagram to host:port, and is passing unless it is rejected.
// A grpc check calls grpc.health.v1.Health/Check at host:port, and is passing if the status is SERVING.
// A command check runs a program: exit code 0 is passing, 1 is warning, and anything else is critical. A ttl
// check is updated by the application, and becomes critical if no update arrives within TTL.
type Check struct {
	Name string `json:"name"`
	// Role, if set, makes the check determine the instance's role instead of its health. The instance has the role of its first
	// such check that is passing; see MetaRole.
	Role string `json:"role,omitempty"`
	// Exactly one of these is set, and determines the kind.
	HTTP string `json:"http,omitempty"`
	TCP  string `json:"tcp,omitempty"`
	UDP  string `json:"udp,omitempty"`
	GRPC string `json:"grpc,omitempty"`
	// Command is the absolute path of a program, followed by its arguments. No shell is involved. The agent
	// accepts it only from a service file that is owned by root.
	Command []string `json:"command,omitempty"`
	TTL     Duration `json:"ttl,omitzero"`
	// GRPCService is the service name that a grpc check asks about. Empty means the server as a whole.
	GRPCService string `json:"grpc_service,omitempty"`
	// User is the name or numeric ID of the user that runs Command.
	User string `json:"user,omitempty"`
	// Interval is the time between two runs of any check other than ttl.
	Interval Duration `json:"interval,omitzero"`
	// Timeout is DefaultCheckTimeout when zero.
	Timeout Duration `json:"timeout,omitzero"`
	// Method defaults to GET. Header is sent unchanged, and a "Host" entry sets the request's host.
	Method string              `json:"method,omitempty"`
	Header map[string][]string `json:"header,omitempty"`
	// Body is the request body.
	Body string `json:"body,omitempty"`
	// FollowRedirects makes an http check follow redirects. The TLS settings then also apply to their targets.
	FollowRedirects bool `json:"follow_redirects,omitzero"`
	// InitialStatus is the status until the first result. It defaults to critical.
	InitialStatus Health `json:"initial_status,omitempty" keyword:"lower"`
	// TLS makes a tcp or grpc check use TLS. The certificate is verified as for an https URL.
	TLS bool `json:"tls,omitzero"`
	// CAFile is the absolute path of a PEM file with the root certificates to trust. It defaults to the system
	// trust store.
	CAFile string `json:"ca_file,omitempty"`
	// TLSServerName is the name that is sent as SNI and verified in the certificate. It defaults to the URL's
	// host.
	TLSServerName string `json:"tls_server_name,omitempty"`
	// TLSSkipVerify disables certificate verification.
	TLSSkipVerify bool `json:"tls_skip_verify,omitzero"`
	// SuccessBeforePassing is the number of consecutive successes before the check becomes passing.
	// FailuresBeforeWarning and FailuresBeforeCritical are the numbers of consecutive failures before it
	// becomes warning and critical. The first result always takes effect immediately. As in Consul, a threshold
	// of 0 means 1, except that FailuresBeforeWarning defaults to FailuresBeforeCritical.
	SuccessBeforePassing   int `json:"success_before_passing,omitzero"`
	FailuresBeforeWarning  int `json:"failures_before_warning,omitzero"`
	FailuresBeforeCritical int `json:"failures_before_critical,omitzero"`
}

// Kind returns the kind of the check. It is "" unless exactly one of the fields that determine
// it is set, which Validate reports.
func (c Check) Kind() CheckKind { return c.declaration().kind }

func (c Check) declaration() checkType {
	set := slices.DeleteFunc(checkTypes(), func(t checkType) bool { return t.target(c) == "" })
	if len(set) != 1 {
		return checkType{}
	}
	return set[0]
}

// Addresses returns pointers to the fields of c that hold a host:port, by the kind that each one selects.
func (c *Check) Addresses() map[CheckKind]*string {
	fields := map[CheckKind]*string{}
	for _, t := range checkTypes() {
		if t.address != nil {
			fields[t.kind] = t.address(c)
		}
	}
	return fields
}

// RequestTarget returns the host and port that a valid check sends requests to. ok is false for a check that sends
// nothing beyond a handshake.
func (c Check) RequestTarget() (host, port string, ok bool) {
	t := c.declaration()
	if t.address != nil {
		host, port, err := net.SplitHostPort(t.target(c))
		return host, port, err == nil && !t.handshakeOnly
	}
	u, err := url.Parse(c.HTTP)
	if err != nil || c.HTTP == "" {
		return "", "", false
	}
	return u.Hostname(), cmp.Or(u.Port(), map[string]string{"http": "80", "https": "443"}[u.Scheme]), true
}

// WithDefaults returns a copy with all defaults filled in. Header and Command are shared with c.
func (c Check) WithDefaults() Check {
	kind := c.Kind()
	if kind == CheckTTL {
		return c
	}
	if kind == CheckHTTP {
		c.Method = cmp.Or(c.Method, "GET")
	}
	c.Timeout = cmp.Or(c.Timeout, DefaultCheckTimeout)
	c.SuccessBeforePassing = max(1, c.SuccessBeforePassing)
	c.FailuresBeforeCritical = max(1, c.FailuresBeforeCritical)
	c.FailuresBeforeWarning = cmp.Or(c.FailuresBeforeWarning, c.FailuresBeforeCritical)
	return c
}

// Validate reports every problem with the check; see FieldErrors.
func (c Check) Validate() error {
	var p Problems
	if c.Name == "" || len(c.Name) > maxLabel || !printable(c.Name) || strings.Contains(c.Name, "/") {
		p.Add("name", "invalid check name %q: must be 1 to %d printable characters, without \"/\"", c.Name, maxLabel)
	}
	if c.Role != "" {
		p.label("role", c.Role)
		c.refuse(&p, "a role check", "initial_status")
	}
	if !slices.Contains([]Health{"", HealthPassing, HealthWarning, HealthCritical}, c.InitialStatus) {
		p.Add("initial_status", "invalid status %q: must be passing, warning or critical", c.InitialStatus)
	}
	if c.HTTP == "" {
		c.refuse(&p, "a check without an http URL", "follow_redirects")
	}
	switch t := c.declaration(); {
	case t.kind == CheckHTTP:
		p.checkURL("http", c.HTTP)
		c.refuse(&p, "an http check, where the URL scheme determines whether TLS is used", "tls")
		c.refuse(&p, "an http check", "grpc_service", "user")
		c.validateHTTP(&p)
		c.validateTLS(&p)
		c.validateRuns(&p)
	case t.address != nil:
		c.validateAddress(&p, t)
		c.validateTLS(&p)
		c.validateRuns(&p)
	case t.kind == CheckCommand:
		c.validateCommand(&p)
		c.validateRuns(&p)
	case t.kind == CheckTTL:
		p.span("ttl", c.TTL, MinCheckInterval)
		c.refuse(&p, "a ttl check, which the application updates itself", slices.Concat([]string{
			"interval", "timeout", "method", "header", "body", "tls", "grpc_service", "user",
			"success_before_passing", "failures_before_warning", "failures_before_critical",
		}, tlsFields())...)
	default:
		p.Add("", "specify exactly one of %s to set the check type", CheckKindNames())
	}
	return p.Err()
}

func (c Check) validateAddress(p *Problems, t checkType) {
	what := "a " + string(t.kind) + " check"
	c.refuse(p, what, "method", "header", "body", "user")
	if t.kind == CheckUDP {
		c.refuse(p, what, "tls")
	}
	if t.kind != CheckGRPC {
		c.refuse(p, what, "grpc_service")
	} else if len(c.GRPCService) > maxGRPCService || !printable(c.GRPCService) {
		p.Add("grpc_service", "invalid service name: must be at most %d printable characters", maxGRPCService)
	}
	if strings.Contains(c.GRPC, "/") { // Consul's syntax
		p.Add("grpc", "invalid address %q: expected only host:port; put the service name in grpc_service", c.GRPC)
		return
	}
	p.checkTarget(string(t.kind), t.target(c))
}

// validateCommand never quotes the command, because its arguments may contain secrets.
func (c Check) validateCommand(p *Problems) {
	c.refuse(p, "a command check", append(tlsFields(), "method", "header", "body", "tls", "grpc_service")...)
	if !strings.HasPrefix(c.Command[0], "/") || !printable(c.Command[0]) {
		p.Add("command", `must start with the absolute path of a program, followed by one item per argument, such as ["/usr/bin/pg_isready", "-q"]`)
	}
	if slices.ContainsFunc(c.Command[1:], func(argument string) bool { return strings.Contains(argument, "\x00") }) {
		p.Add("command", "arguments must not contain NUL characters")
	}
	if c.User == "" {
		p.Add("user", `missing: specify the user that runs the command, such as "nobody"`)
	} else if !printable(c.User) || strings.ContainsAny(c.User, " :/") {
		p.Add("user", "invalid user %q: expected a user name or a numeric user ID", c.User)
	}
}

func (c Check) validateRuns(p *Problems) {
	if c.Interval == 0 {
		p.Add("interval", "missing: specify how often to run the check, such as \"10s\"")
	} else {
		p.span("interval", c.Interval, MinCheckInterval)
	}
	if c.Timeout != 0 {
		p.span("timeout", c.Timeout, Duration(time.Millisecond))
	}
	p.count("success_before_passing", c.SuccessBeforePassing)
	p.count("failures_before_warning", c.FailuresBeforeWarning)
	p.count("failures_before_critical", c.FailuresBeforeCritical)
	if c.FailuresBeforeWarning > max(1, c.FailuresBeforeCritical) {
		p.Add("failures_before_warning", "%d must not be greater than failures_before_critical (%d)",
			c.FailuresBeforeWarning, max(1, c.FailuresBeforeCritical))
	}
}

func (c Check) validateHTTP(p *Problems) {
	if len(c.Body) > maxCheckBody {
		p.Add("body", "has %d bytes, but at most %d are allowed", len(c.Body), maxCheckBody)
	}
	if c.Method != "" && (!httptoken.Valid(c.Method) || strings.ToUpper(c.Method) != c.Method) {
		p.Add("method", "invalid HTTP method %q: use an uppercase method name, such as \"GET\"", c.Method)
	}
	for _, name := range slices.Sorted(maps.Keys(c.Header)) {
		if !httptoken.Valid(name) {
			p.Add("header", "invalid header name %q", name)
			continue
		}
		for _, v := range c.Header[name] {
			if !printable(v) {
				p.Add("header."+name, "%q: control characters are not allowed", v)
			}
		}
	}
}

func tlsFields() []string { return []string{"ca_file", "tls_server_name", "tls_skip_verify"} }

func (c Check) validateTLS(p *Problems) {
	if c.HTTP == "" && !c.TLS {
		c.refuse(p, "a "+string(c.Kind())+" check without tls", tlsFields()...)
		return
	}
	if u, err := url.Parse(c.HTTP); c.HTTP != "" && err == nil && u.Scheme != "https" && !c.FollowRedirects {
		c.refuse(p, "a URL that does not use https", tlsFields()...)
		return
	}
	if c.CAFile != "" && !filepath.IsAbs(c.CAFile) {
		p.Add("ca_file", "%q is relative: use an absolute path", c.CAFile)
	}
	if c.CAFile != "" && c.TLSSkipVerify {
		p.Add("tls_skip_verify", "cannot be combined with ca_file, because it disables certificate verification: remove one of them")
	}
	p.external("tls_server_name", c.TLSServerName)
}

// refuse reports each of the named fields that is set as having no effect on the kind of check described by what.
func (c Check) refuse(p *Problems, what string, names ...string) {
	set := map[string]bool{
		"interval": c.Interval != 0, "timeout": c.Timeout != 0, "method": c.Method != "", "header": len(c.Header) > 0,
		"success_before_passing": c.SuccessBeforePassing != 0, "failures_before_warning": c.FailuresBeforeWarning != 0,
		"failures_before_critical": c.FailuresBeforeCritical != 0,
		"ca_file":                  c.CAFile != "", "tls_server_name": c.TLSServerName != "", "tls_skip_verify": c.TLSSkipVerify,
		"body": c.Body != "", "tls": c.TLS, "grpc_service": c.GRPCService != "", "user": c.User != "",
		"follow_redirects": c.FollowRedirects, "initial_status": c.InitialStatus != "",
	}
	for _, name := range names {
		if set[name] {
			p.Add(name, "has no effect on %s: remove it", what)
		}
	}
}

// span validates the duration v at path.
func (p *Problems) span(path string, v, least Duration) {
	if v < least || v > maxCheckSpan {
		p.Add(path, "%s is out of range: must be between %s and %s", v, least, maxCheckSpan)
	}
}

// count validates the threshold v at path.
func (p *Problems) count(path string, v int) {
	if v < 0 || v > maxCheckCount {
		p.Add(path, "%d is out of range: must be between 0 and %d", v, maxCheckCount)
	}
}

// checkURL validates the URL of an http check at path.
func (p *Problems) checkURL(path, v string) {
	u, err := url.Parse(v)
	switch {
	case err != nil || !printable(v) || u.Opaque != "":
		p.Add(path, "invalid URL %q: use a URL such as \"http://127.0.0.1:8080/healthz\"", v)
	case u.Scheme != "http" && u.Scheme != "https":
		p.Add(path, "%q: the URL must start with http:// or https://", v)
	case u.Hostname() == "":
		p.Add(path, "%q: the URL has no host", v)
	case u.User != nil:
		p.Add(path, "the URL must not contain credentials: send them in a header instead")
	default:
		p.target(path, u.Hostname(), u.Port())
	}
}

// checkTarget validates a check's host:port at path.
func (p *Problems) checkTarget(path, v string) {
	host, port, err := net.SplitHostPort(v)
	if err != nil || host == "" || port == "" || !printable(v) {
		p.Add(path, "invalid address %q: expected host:port, such as \"127.0.0.1:5432\"", v)
		return
	}
	p.target(path, host, port)
}

// target records a problem if a check must not connect to host and port. Cloud metadata services use link-local addresses.
func (p *Problems) target(path, host, port string) {
	if a, err := netip.ParseAddr(host); err == nil && (a.Unmap().IsLinkLocalUnicast() || a.IsMulticast()) {
		p.Add(path, "%s is a link-local or multicast address, which checks are not allowed to connect to: use the instance's own address", host)
	}
	if n, err := strconv.ParseUint(port, 10, 16); port != "" && (err != nil || n == 0) {
		p.Add(path, "invalid port %q: must be between 1 and 65535", port)
	}
}
