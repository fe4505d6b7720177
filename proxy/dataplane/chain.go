package dataplane

import (
	"io"
	"slices"
	"unsafe"

	"github.com/meshd/meshd/proxy/l7"
)

// chain has the stages of one request. They are used again with it, so a request allocates nothing.
type chain struct {
	outbound, inbound stage // the first of each list

	routing   routeStage
	filter    filterStage
	mirror    mirrorStage
	deadline  deadlineStage
	caps      capsStage
	retry     retryStage
	balancing balanceStage
	fault     faultStage
	call      callStage

	baggage baggageStage
	deliver deliverStage
}

func newRequest(p *Plane) *request {
	r := &request{plane: p}
	r.outbound = r.compose(
		&r.routing,   // first: rules match the request as it came, and all later stages get their settings from the rule
		&r.filter,    // above retry: a header is added once
		&r.mirror,    // below filter: the copy looks like the original; above retry: it is sent once
		&r.deadline,  // above retry: it covers all attempts and the pauses between them
		&r.caps,      // above retry: a request keeps its place under the cap while it backs off
		&r.retry,     // what follows runs once per attempt
		&r.balancing, // below retry: each attempt gets another instance, and is held against that one
		&r.fault,     // below deadline, caps and retry: a drill tests them
		&r.call,      // last: it sends what is left of the time
	)
	r.inbound = r.compose(
		&r.baggage, // first: it marks the response after the application's own marks are gone
		&r.deliver, // last: only it knows whether the application got a byte
	)
	return r
}

// A stage is one step on the way of a request.
type stage interface {
	// forward passes the request on without blocking. It returns the stage itself, wrapped around the response of the next one, or that
	// response if the stage has no interest in it.
	forward() l7.Response
	join(r *request, next stage)
}

// link is what every stage embeds. A stage overrides the methods of the response that it cares about, but never Cancel and Blocking: those
// of the request answer for the whole chain, so only the consumer's goroutine touches a stage.
type link struct {
	l7.Response
	r    *request
	next stage
}

func (l *link) join(r *request, next stage) { l.r, l.next = r, next }

// Close implements l7.Response.
func (l *link) Close() {
	if l.Response != nil {
		l.Response.Close()
		l.Response = nil
	}
}

func (r *request) compose(stages ...stage) (first stage) {
	for _, s := range slices.Backward(stages) {
		s.join(r, first)
		first = s
	}
	return first
}

// final reports whether a head is the last one of its response.
func final(head *l7.ResponseHead) bool { return head.Status >= 200 || head.Status == 101 }

func pending(err error) bool { return err == l7.ErrPending } //nolint:errorlint // as it is, by contract

func complete(err error) bool { return err == io.EOF } //nolint:errorlint // as it is, by contract

// broken reports whether an error of a response is a failure.
func broken(err error) bool { return err != nil && !pending(err) && !complete(err) }

// view returns bytes that don't change meanwhile as a string.
func view(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) } //nolint:gosec // nothing keeps it

// bytesOf returns a string as bytes that must not be changed.
func bytesOf(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) } //nolint:gosec // heads are only read
