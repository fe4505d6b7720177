package dataplane

import (
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/syncset"
	"github.com/meshd/meshd/proxy/l7"
)

// requestShared is the state that all HTTP requests of a process share.
type requestShared struct {
	pool    sync.Pool // of *request
	tokens  jwt.Cache
	parents parents
	mirrors syncset.Set[*request] // mirrored copies in progress
}

// request is an HTTP request and its response. It lives until the request has been recorded.
type request struct {
	subject
	conn      *connection
	ex        *l7.Exchange
	version   httpVersion
	headers   headers                // of forPolicy
	bearer    intentions.Bearer      // of forPolicy
	forPolicy intentions.HTTPRequest // conn.mu guards it, and the fields up to after
	passed    atomic.Bool            // policy allowed it: until then there is nothing to cut
	refused   bool                   // this proxy answered it: there is nothing to cut
	cut       bool
	swapped   bool         // its connection to the application needs the kernel's address rules
	slashes   int          // leading slashes that will be removed before it is forwarded
	waiting   *waitingCall // nil unless a scan has found it waiting
	before    *request     // in the connection's list
	after     *request

	concurrent int // the connection's requests when this one started, including itself
	memoryCut  atomic.Pointer[memoryCut]

	progress
	chain
	plane   *Plane
	routing routeState // inbound: only its time
	slots   slots
	local   localResponse
	trace   trace
	ingress *ingressRequest // nil until it is first used at a gateway
	public  *publicResponse // nil until it is first used for a reverse proxy
	scratch []byte          // memory for changes of the head; it is only appended to

	// mu is for Cancel, which any goroutine may call.
	mu       sync.Mutex
	awaited  canceler
	filters  *filterchain.Run // nil unless the request has reached them
	canceled l7.Reason
}

// progress is the state shared by a request's stages. It starts as the zero value.
type progress struct {
	response l7.Response // of the first stage
	blocking bool        // it may be a source without a goroutine of its own
	grpc     bool
	opaque   bool // its path is intentions.OpaquePath
	status   int  // of gRPC; noStatus until it is known

	in       *inboundRoute // nil towards the mesh
	needs    needs
	tracer   *tracer // nil if tracing is off
	parent   inheritedContext
	times    times
	try      attempt
	attempts int
	covered  bool   // a rule lets it reach applications more than once
	why      string // why a failure was not retried
	injected bool   // a fault was injected into an attempt
	mirrored bool   // it is a copy
	outside  []byte // the original authority of an egress call

	siteChoice *traffic.Choice // of an ingress gateway's site
	skipPerTry bool            // it has moved from a route without timeouts, so no stage would lift per_try

	filtered l7.Body // of the response, if a filter has replaced it
	authz    struct {
		result string // empty if no authorizer was asked
		took   time.Duration
	}
}

// canceler is what a request can wait for: a call or a pause.
type canceler interface{ Cancel(l7.Reason) }

// begin adds a request to the connection's list before the policy is checked, so that a concurrent plan change will find it.
func (p *Plane) begin(c *connection, ex *l7.Exchange, v httpVersion) *request {
	r, ok := p.requests.pool.Get().(*request)
	if !ok {
		r = newRequest(p)
		r.bearer.Cache = &p.requests.tokens
	}
	ex.Record.User, ex.Record.Rule = r, -1
	r.conn, r.ex, r.version = c, ex, v
	r.decision = intentions.Decision{Rule: -1}
	r.grpc, r.status = ex.IsGRPC(), noStatus
	r.opaque = ex.Request.PolicyPath == intentions.OpaquePath
	if r.grpc {
		r.setDeadline()
	}
	if c.direction == flow.Inbound { // only inbound requests are checked against a policy
		r.headers.set(ex)
	}
	if t := p.plan.current().tracer; t != nil {
		r.beginTrace(t)
	}
	c.mu.Lock()
	r.forPolicy = intentions.HTTPRequest{
		// Views of the head, which outlives the request. Decide keeps nothing.
		Method:   view(ex.Request.Method),
		Path:     ex.Request.PolicyPath,
		Readings: ex.Request.Readings,
		Query:    view(ex.Request.RawQuery),
		Headers:  &r.headers,
		Bearer:   &r.bearer,
	}
	c.addRequestLocked(r, ex.Record.Start)
	c.mu.Unlock()
	return r
}

// end takes the request out of the list, before its head is used for the next request.
func (r *request) end() {
	c := r.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeRequestLocked(r)
	r.swapped, r.waiting = false, nil
	if r.memoryCut.Load() != nil {
		r.memoryCut.Store(nil)
	}
	r.forPolicy = intentions.HTTPRequest{}
	r.headers.forget()
	r.bearer.Reset()
}

// free returns a request to the pool after it has been recorded.
func (r *request) free() {
	if r.ingress.inUse() {
		r.ingress.end()
	}
	if r.public != nil && r.public.edge.Site != nil {
		r.public.edge.End()
	}
	r.subject, r.conn, r.ex, r.slashes = subject{}, nil, nil, 0
	r.progress, r.scratch, r.refused, r.cut, r.canceled = progress{}, r.scratch[:0], false, false, l7.None
	r.routing.reset()
	if r.passed.Load() {
		r.passed.Store(false)
	}
	r.plane.requests.pool.Put(r)
}

// ask checks the request against the current policy. It returns the request's port, or nil if that is no longer in the plan. A
// concurrent plan change reviews only requests that have already passed, so that one about to be rejected still gets its response.
// ask therefore rechecks against the new plan itself.
func (r *request) ask(p *Plane) *inboundRoute {
	for s := p.plan.current(); ; {
		in := s.inbounds[r.conn.name]
		if in == nil {
			return nil
		}
		r.routing.now = time.Now()
		r.decision = r.decide(in, r.routing.now)
		if r.decision.Slashes != r.slashes {
			r.conn.mu.Lock()
			r.slashes = r.decision.Slashes
			r.conn.mu.Unlock()
		}
		r.passed.Store(r.decision.Allowed)
		now := p.plan.current()
		if !r.decision.Allowed || now == s {
			return in
		}
		s = now
	}
}

// decide evaluates a policy for the request. The caller must hold conn.mu or be the goroutine serving the request.
func (r *request) decide(in *inboundRoute, now time.Time) intentions.Decision {
	return in.policy.Decide(intentions.Request{
		Source: r.conn.source, Destination: in.destination, Port: in.Port, Now: now, HTTP: &r.forPolicy,
	})
}

// stillAllowed reports whether a policy allows a request that was forwarded.
func (r *request) stillAllowed(in *inboundRoute, now time.Time) bool {
	d := r.decide(in, now)
	return d.Allowed && !in.lost(view(r.headers.host)) && d.Slashes <= r.slashes // any others were forwarded
}

// cutSlashes removes the leading slashes that the policy decision doesn't allow to be forwarded.
func (r *request) cutSlashes() *l7.Error {
	if r.decision.Slashes == 0 {
		return nil
	}
	head := &r.ex.Request
	if err := head.CutSlashes(r.decision.Slashes); err != nil {
		return &l7.Error{Reason: l7.Internal, Err: err}
	}
	r.conn.mu.Lock()
	defer r.conn.mu.Unlock()
	r.forPolicy.Path, r.forPolicy.Readings, r.slashes = head.PolicyPath, head.Readings, 0
	return nil
}

// refuse responds with an error generated by this proxy.
func (r *request) refuse(err *l7.Error) l7.Response {
	r.conn.mu.Lock()
	r.refused = true
	r.conn.mu.Unlock()
	r.ex.Undelivered = r.conn.direction == flow.Inbound
	r.response = r.ex.Fail(err)
	return r
}

// waitFor registers c as the operation for Cancel to interrupt. Call it with nil before closing c.
func (r *request) waitFor(c canceler) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.awaited = c; c != nil && r.canceled != l7.None {
		c.Cancel(r.canceled)
	}
}

func (r *request) isCanceled() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.canceled != l7.None
}

// Head implements l7.Response.
func (r *request) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := r.response.Head(w)
	if err != nil {
		return nil, r.explainCut(err)
	}
	if r.grpc {
		r.status = statusOf(head.Fields)
	}
	if r.try.far {
		noteRemoteError(&r.ex.Record, head)
	}
	return head, nil
}

// Next implements l7.Body.
func (r *request) Next(limit int, w l7.Waker) ([]byte, error) { return r.response.Next(limit, w) }

// Trailers implements l7.Body.
func (r *request) Trailers() http1.Fields {
	if r.try.call == nil {
		return nil
	}
	body := l7.Body(r.try.call)
	if r.filtered != nil {
		body = r.filtered
	}
	trailers := body.Trailers()
	if r.grpc && r.status == noStatus {
		r.status = statusOf(trailers)
	}
	return trailers
}

// Blocking implements l7.Body. The result covers every response that may follow, since it is safe to wait on a non-blocking source.
func (r *request) Blocking() bool { return r.blocking }

// Cancel implements l7.Body.
func (r *request) Cancel(reason l7.Reason) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.canceled = reason; r.filters != nil {
		r.filters.Cancel(reason)
	}
	if r.awaited != nil {
		r.awaited.Cancel(reason)
	}
	if reason != l7.None {
		r.slots.releaseInstance()
		r.slots.releaseCluster()
	}
}

// Close implements l7.Response.
func (r *request) Close() {
	r.response.Close()
	r.slots.releaseCluster()
	r.end()
}

// headers holds a request's fields as rules see them: as received, even after they were modified for the application, because a
// new policy may need to evaluate them again.
type headers struct {
	fields  http1.Fields
	host    []byte
	upgrade string // what the request asks to switch to
}

// HeaderValue implements intentions.HeaderLookup.
func (h *headers) HeaderValue(name string, i int) ([]byte, bool) {
	switch name { // these two are hop-by-hop, so they aren't in fields
	case "upgrade":
		return []byte(h.upgrade), h.upgrade != "" && i == 0
	case "host":
		return h.host, i == 0
	default:
		return h.fields.Value(name, i)
	}
}

// Lookalike implements intentions.LookalikeLookup.
func (h *headers) Lookalike(name string, i int) ([]byte, bool) { return h.fields.Lookalike(name, i) }

func (h *headers) set(ex *l7.Exchange) {
	h.fields = append(h.fields[:0], ex.Request.Fields...)
	h.host, h.upgrade = ex.Request.Authority, ex.Upgrade
}

// forget drops every reference, but keeps the memory.
func (h *headers) forget() {
	clear(h.fields)
	*h = headers{fields: h.fields[:0]}
}

// localResponse is a bodyless response or an error, generated by a stage itself.
type localResponse struct {
	head l7.ResponseHead
	err  *l7.Error
}

// fail returns a failing response. The server turns it into the client's error response, unless a stage retries.
func (r *request) fail(err *l7.Error) l7.Response {
	r.local.err = err
	return &r.local
}

// Head implements l7.Response.
func (l *localResponse) Head(l7.Waker) (*l7.ResponseHead, error) {
	if l.err != nil {
		return nil, l.err
	}
	return &l.head, nil
}

// Next implements l7.Body.
func (*localResponse) Next(int, l7.Waker) ([]byte, error) { return nil, io.EOF }

// Trailers implements l7.Body.
func (*localResponse) Trailers() http1.Fields { return nil }

// Cancel implements l7.Body.
func (*localResponse) Cancel(l7.Reason) {}

// Blocking implements l7.Body.
func (*localResponse) Blocking() bool { return false }

// Close implements l7.Response.
func (l *localResponse) Close() { l.err = nil }
