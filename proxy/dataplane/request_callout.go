package dataplane

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/callout"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// remoteLogPause is the minimum interval between log lines about one unresponsive server.
const remoteLogPause = 10 * time.Second

// remote is a gRPC server that the proxy asks about the requests to one port.
type remote struct {
	traffic.Remote
	timeout time.Duration
	// A local address uses app. A service uses route (nil if the plan lacks it) and caller, a stand-in for an application's connection,
	// so that its calls are balanced, counted, traced and logged like the service's other calls.
	app    *appdial.App
	route  *upstreamRoute
	caller *connection
	logged atomic.Int64 // when, in unix nanoseconds
}

func (c *compiler) remote(in *inboundRoute, spec traffic.Remote, usual time.Duration) (*remote, error) {
	r := &remote{Remote: spec, timeout: cmp.Or(spec.Timeout.Std(), usual)}
	name, inMesh := proxy.RemoteCluster(in.destination, spec)
	if !inMesh {
		r.app = c.compileApp(proxy.Inbound{Local: spec.Address, Network: in.Network, Protocol: catalog.ProtocolGRPC}, appdial.SeedNames(in.Inbound))
		return r, nil
	}
	cl := c.cluster(name)
	if cl == nil {
		return r, nil
	}
	var err error
	if r.route, err = c.route(in.Service, cl); err != nil {
		return nil, fmt.Errorf("%s: %w", proxy.Describe(name), err)
	}
	r.caller = c.plane.conns.newConnection(flow.Outbound)
	r.caller.follow(r.route)
	return r, nil
}

// unknown reports whether the plan has no information about the server's instances.
func (s *remote) unknown() bool {
	return s.app == nil && (s.route == nil || s.route.cluster.Denied == "" && len(s.route.cluster.Endpoints) == 0)
}

// warn logs that the server did not respond.
func (s *remote) warn(r *request, message string, cause error) {
	if now, last := time.Now().UnixNano(), s.logged.Load(); now-last > int64(remoteLogPause) && s.logged.CompareAndSwap(last, now) {
		r.plane.log.Warn(message, slog.String("service", r.in.destination.String()), slog.String("server", s.Where()), slog.Any("cause", cause)) //nolint:sloglint // each caller passes a constant
	}
}

// call makes a unary call on behalf of a request. It blocks until the given deadline or the request's, whichever comes first. Its errors
// wrap nothing, so that a failure of the call can't be mistaken for a failure of the request.
func (s *remote) call(r *request, method string, question []byte, deadline time.Time) (answer []byte, err error) {
	if s.app == nil && s.route == nil {
		return nil, errors.New("this host's proxy configuration has no route to it")
	}
	ex := s.exchange(r, method, question, deadline)
	var response l7.Response
	if s.app != nil {
		ex.Deadline = deadline
		response = s.app.Pools().HTTP2.Forward(ex)
	} else {
		call := r.plane.begin(s.caller, ex, v2)
		if r.needs&withSpans == 0 { // it begins no trace of its own
			call.tracer, call.trace, call.needs = nil, trace{}, always
		}
		ex.Record.Destination, call.edge, call.target = s.route.destination, s.caller.edge, s.caller.target
		call.routing.route = s.route
		call.response = call.outbound.pass()
		response = call
	}
	r.waitFor(response)
	stopTimer := abandonAt(r.ex.Deadline, response, deadline)
	outcome := l7.Outcome{RequestBytes: int64(len(question))}
	answer, err = readUnaryResponse(response, &outcome)
	stopTimer()
	r.waitFor(nil)
	response.Close()
	if s.app == nil {
		ex.Finish(&l7.ServerConfig{Sink: func(rec *l7.Record) { r.plane.telemetry.requestEnded(flow.Outbound, rec) }}, &outcome)
	}
	if e := outcome.Failed; e != nil {
		return nil, s.failure(e)
	}
	return answer, err
}

// abandonAt cancels a call at the request's deadline, if that comes before the call's own. The call must not inherit the request's
// deadline instead: other proxies give up early to leave time for a retry, so a client could make a rate limit check fail open.
// After stop returns, the call is no longer used.
func abandonAt(requestDeadline time.Time, call canceler, ownDeadline time.Time) (stop func()) {
	if requestDeadline.IsZero() || !requestDeadline.Before(ownDeadline) {
		return func() {}
	}

	canceled := make(chan struct{})
	timer := time.AfterFunc(time.Until(requestDeadline), func() {
		call.Cancel(l7.Timeout)
		close(canceled)
	})

	return func() {
		if !timer.Stop() {
			<-canceled
		}
	}
}

func (s *remote) exchange(r *request, method string, question []byte, deadline time.Time) *l7.Exchange {
	head := l7.Head{Method: bytesOf("POST"), Path: bytesOf(method), Length: -1}
	head.Fields.Add(bytesOf("content-type"), bytesOf("application/grpc"))
	head.Fields.Add(bytesOf("te"), bytesOf("trailers"))
	head.Fields.Add(bytesOf(fieldTimeout), appendTimeout(nil, max(time.Until(deadline), 0)))
	if r.needs&withSpans != 0 {
		r.tracer.sampler.Inject(&head.Fields, nil, &r.trace.Context, r.trace.recorded.id)
	}
	authority := s.Address
	if name, ok := s.Ref(); ok {
		authority = name.Name
	}
	ex := &l7.Exchange{}
	ex.Begin(&l7.ConnInfo{Source: r.in.Service}, nil, &head, sock.Nanotime())
	_ = ex.Normalize(bytesOf(authority), nil) // path and authority are valid
	ex.Body = &storedBody{data: question}
	return ex
}

// failure describes a call that got no complete response.
func (s *remote) failure(e *l7.Error) error {
	switch {
	case e.Reason == l7.Timeout:
		return errors.New("no response within " + s.timeout.String())
	case e.Detail != "":
		return errors.New(e.Reason.String() + ": " + e.Detail)
	default:
		return errors.New(e.Reason.String())
	}
}

// readUnaryResponse reads the response to a unary call, and records the HTTP outcome in o.
func readUnaryResponse(response l7.Response, o *l7.Outcome) (answer []byte, _ error) {
	head, err := response.Head(nil)
	for err == nil && !final(head) {
		head, err = response.Head(nil)
	}
	if err != nil {
		o.Failed = l7.AsError(err)
		o.Status = o.Failed.StatusCode()
		return nil, err
	}
	o.Status = head.Status
	status := head.Fields // a call that fails immediately has no trailers
	for !head.NoBody && err == nil {
		var part []byte
		part, err = response.Next(callout.MaxAnswer, nil)
		if answer = append(answer, part...); len(answer) > callout.MaxAnswer {
			return nil, errors.New("its response is larger than 64 KiB")
		}
	}
	if o.ResponseBytes = int64(len(answer)); broken(err) {
		o.Failed = l7.AsError(err)
		return nil, err
	}
	if !head.NoBody && len(response.Trailers()) > 0 {
		status = response.Trailers()
	}
	return answer, checkStatus(head.Status, status)
}

// checkStatus returns the error for a failed call. It omits grpc-message, which the service's callers shouldn't see.
func checkStatus(httpStatus int, fields http1.Fields) error {
	reason, byProxy := fields.Value(l7.FieldError, 0)
	switch code := statusOf(fields); {
	case byProxy:
		return errors.New("its proxy returned " + cut(reason, flow.MaxMethod))
	case httpStatus != 200 || code == noStatus:
		return errors.New("it returned HTTP status " + strconv.Itoa(httpStatus) + " without a gRPC status")
	case code != 0:
		return errors.New("it returned " + flow.GRPCStatusName(code))
	default:
		return nil
	}
}
