package ingress

import (
	"math/rand/v2"
	"net/netip"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// A Request is one exchange at a gateway. Call Begin, Admit, Verify (if needed) and Route, pass the response through Head, Next and
// Trailers, and call End after the last byte. The Request can then be reused, so requests don't allocate.
type Request struct {
	progress
	bearer     intentions.Bearer
	scratch    []byte // append-only
	unverified []*access
	cachedTags []string // the If-None-Match values, as received
	answer     answer
	head       l7.ResponseHead
	trailers   [2]http1.Field
}

// progress is the part of a Request that is zeroed between exchanges.
type progress struct {
	// Client is the original client's address, behind any trusted proxies.
	Client netip.Addr
	// Host is the requested host, without the port.
	Host string
	// Site is nil if no site matches the host.
	Site *Site
	// ID is the X-Request-Id, truncated for logging. Route sets it.
	ID []byte

	ex             *l7.Exchange
	gateway        *Gateway
	key            clientKey
	clientText     []byte
	counted        bool
	asked          intentions.HTTPRequest
	paths          paths
	preflight      bool         // a CORS preflight that the gateway responds to
	limited        *limitedBody // nil unless the body is counted as it arrives
	routed         traffic.Request
	user, password []byte
	origin         []byte // the allowed CORS origin
	acceptsGzip    bool
	web            webFormat
	body           recoded
}

// Begin identifies the client and the site.
func (r *Request) Begin(l *Listener, p *Peer, ex *l7.Exchange) {
	head := &ex.Request
	r.ex, r.gateway, r.Client, r.key, r.clientText = ex, l.gateway, p.Address.Addr(), p.key, p.text
	if l.trusted.Has(r.Client) {
		r.Client = l.forwardedFor(head.Fields, r.Client)
		r.scratch = r.Client.AppendTo(r.scratch)
		r.key, r.clientText = keyOf(r.Client), r.scratch
		takeScheme(head)
	}
	r.Host = view(head.Authority)
	if colon := strings.LastIndexByte(r.Host, ':'); colon > strings.LastIndexByte(r.Host, ']') {
		r.Host = r.Host[:colon]
	}
	if r.Site = l.Site(r.Host); r.Site != nil && r.Site.cors != nil {
		r.origin, r.preflight = r.Site.cors.allowed(head.Fields), isPreflight(head)
	}
	r.bearer.Cache = &r.gateway.tokens
	r.asked = intentions.HTTPRequest{
		Method: view(head.Method), Path: head.PolicyPath, Readings: head.Readings, Query: view(head.RawQuery), Headers: (*headers)(ex), Bearer: &r.bearer,
	}
}

// Admit returns the gateway's own response, a refusal, or neither if the request may proceed. It does not block.
func (r *Request) Admit() (l7.Response, *Refusal) {
	if !r.Client.IsValid() {
		return nil, refuse(BadForwarding, l7.BadRequest, "X-Forwarded-For from a trusted proxy contains an invalid address")
	}
	if refusal := r.count(); refusal != nil { // first, because everything after it costs work
		return nil, refusal
	}
	if r.Site == nil {
		return nil, refuse(NoSite, l7.NoRoute, "no site on this listener matches the host")
	}
	if r.Site.httpsOnly && !r.secure() { // redirect before prompting for a password
		return r.toHTTPS(), nil
	}
	if r.asked.Path == intentions.OpaquePath && !r.Site.acceptsOpaque(r.asked.Readings) {
		return nil, &Refusal{*r.ex.Request.RefuseOpaque("site " + r.Site.Name + " has path-based rules"), AmbiguousPath}
	}
	r.paths = r.Site.pathsOf(view(r.ex.Request.Path), &r.asked)
	if refusal := r.Site.admit(r.gateway, r.Client, r.key, &r.paths, r.preflight); refusal != nil {
		return nil, refusal
	}
	if r.preflight { // preflights never carry credentials
		return r.respondToPreflight()
	}
	return nil, r.authenticate()
}

func (r *Request) secure() bool { return string(r.ex.Request.Scheme) == "https" }

func (r *Request) count() *Refusal {
	g := r.gateway
	if g.exempt.Has(r.Client) {
		return nil
	}
	limit := allowance{r.key, "requests", g.limits.Requests}
	if r.preflight { // a separate, larger allowance: a page can read the 429 of a request, but not of its preflight
		limit.of, limit.rate.Count = "preflights", 10*limit.rate.Count
	}
	if wait := g.rates.spend(limit, ifAllowed); wait > 0 {
		return tooMany(Rate, wait, "exceeded the gateway's per_client.requests limit")
	}
	if r.counted = g.requests.take(r.key, g.limits.Concurrent); !r.counted {
		return tooMany(Concurrent, time.Second, "exceeded the gateway's per_client.concurrent limit")
	}
	return nil
}

func (r *Request) authenticate() (refusal *Refusal) {
	for i := 0; i < len(r.Site.access) && refusal == nil; i++ {
		switch a := &r.Site.access[i]; {
		case a.token != nil && a.isFor(&r.paths):
			refusal = r.checkToken(a)
		case a.users != nil && a.isFor(&r.paths):
			refusal = r.checkPassword(a)
		}
	}
	return refusal
}

func (r *Request) toHTTPS() l7.Response {
	head, status := &r.ex.Request, 308
	if method := view(head.Method); method == "GET" || method == "HEAD" {
		status = 301 // older clients don't support 308
	}
	query := ""
	if head.HasQuery {
		query = "?"
	}
	location := r.join("https://", r.Host, r.Site.httpsPort, strings.TrimPrefix(view(head.Path), "*"), query, view(head.RawQuery))
	return r.Answer(status, "", field("Location", location))
}

// join concatenates parts into a field value that is valid until End.
func (r *Request) join(parts ...string) []byte {
	from := len(r.scratch)
	for _, part := range parts {
		r.scratch = append(r.scratch, part...)
	}
	return r.scratch[from:]
}

// Route converts an admitted request to a mesh request, and returns the choice of the site's router.
func (r *Request) Route(health traffic.Health) (*traffic.Choice, *Refusal) {
	s, head := r.Site, &r.ex.Request
	r.setTrustedHeaders()
	r.setID()
	r.routed = traffic.Request{Method: r.asked.Method, Host: r.Host, Path: head.RoutePath(), Query: view(head.RawQuery), Headers: r.asked.Headers}
	if len(s.Rules) > 0 {
		r.routed.Random = rand.Uint64() //nolint:gosec // used only to split traffic
		r.routed.Client, r.routed.NewKey = r.Client, r.routed.Random
	}
	choice, _ := s.Router.Decide(&r.routed, health)
	if choice.Action.Index < 0 {
		return nil, refuse(NoRule, l7.NoRoute, "no rule in site "+s.Name+" matches")
	}
	// A rule for /public/ must not expose /public/../admin.
	if confined := s.confined[choice.Action.ID]; confined != nil && head.Readings != nil && !choice.Action.Contains(head.Readings) {
		if d := decide(confined, &r.asked, time.Time{}); !d.Allowed || head.CutSlashes(d.Slashes) != nil {
			return nil, refuse(AmbiguousPath, l7.BadRequest, "the path is ambiguous and could resolve to a location outside the matched rule")
		}
	}
	if s.bypassesAccessRule(choice.Action, r.routed.Path) {
		return nil, refuse(AmbiguousPath, l7.BadRequest, "the rewrite could produce a path that an access rule protects")
	}
	if refusal := r.limitBody(); refusal != nil {
		return nil, refusal
	}
	if s.Compression != nil {
		r.acceptsGzip = acceptsGzip(head.Fields)
		r.restoreTags()
	}
	if s.GRPCWeb && r.ex.IsGRPC() && r.ex.Upgrade == "" {
		r.fromWeb()
	}
	return choice, nil
}

// NewKey returns the traffic.Request.NewKey that the site's rules used, or 0. The service's route must use the same one.
func (r *Request) NewKey() uint64 { return r.routed.NewKey }

// NeedsHTTP2 reports whether the routed request is gRPC. Any other request can use HTTP/1.1, regardless of the client's protocol.
func (r *Request) NeedsHTTP2() bool {
	if !r.ex.IsGRPC() {
		return false
	}
	value, _ := r.ex.Request.Fields.Known(http1.ContentType)
	return !strings.HasPrefix(view(value), string(webBinary))
}

// End releases the request's resources and drops all references.
func (r *Request) End() {
	if r.counted {
		r.gateway.requests.give(r.key)
	}
	r.body.release()
	r.bearer.Reset()
	clear(r.scratch) // it may contain a password
	clear(r.unverified)
	clear(r.cachedTags)
	r.cachedTags = r.cachedTags[:0]
	clear(r.trailers[:])
	clear(r.head.Fields)
	clear(r.answer.head.Fields)
	r.progress, r.scratch, r.unverified = progress{}, r.scratch[:0], r.unverified[:0]
	r.head, r.answer.head.Fields = l7.ResponseHead{Fields: r.head.Fields[:0]}, r.answer.head.Fields[:0]
}
