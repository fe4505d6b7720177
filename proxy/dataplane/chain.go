package dataplane

import (
	"io"
	"slices"
	"unsafe"

	"github.com/meshd/meshd/proxy/l7"
)

// chain holds the stages that process a request. The stages are reused along with the request, so a request doesn't allocate.
type chain struct {
	outbound, inbound stageBase // each precedes the first stage of its list

	route      routeStage
	adopted    adoptedStage
	filter     filterStage
	affinity   affinityStage
	mirror     mirrorStage
	deadline   deadlineStage
	caps       breakerStage
	retry      retryStage
	clientSpan spanStage
	balancing  balanceStage
	fault      faultStage
	call       callStage

	baggage     baggageStage
	serverSpan  spanStage
	authorizing authzStage
	limiting    limitStage
	filtering   filtersStage
	deliver     deliverStage
}

func newRequest(p *Plane) *request {
	r := &request{plane: p}
	r.outbound = r.compose(
		step{&r.route, always},          // first: rules match the request as received, and all later stages get their settings from the rule
		step{&r.adopted, withAdopted},   // above retry: only the last attempt may disconnect the client
		step{&r.filter, withRules},      // above retry: a header is added once
		step{&r.affinity, withAffinity}, // above retry: the cookie names the instance that finally responded
		step{&r.mirror, withRules},      // below filter: the copy looks like the original; above retry: it is sent once
		step{&r.deadline, withTimeouts}, // above retry: it covers all attempts and the pauses between them
		step{&r.caps, always},           // above retry: a request keeps its place under the cap while it backs off
		step{&r.retry, always},          // what follows runs once per attempt
		step{&r.clientSpan, withSpans},  // above balancing, which resets the previous attempt's state
		step{&r.balancing, always},      // below retry: each attempt gets another instance, and its result counts against that instance
		step{&r.fault, withRules},       // below deadline, caps and retry: a drill tests them
		step{&r.call, always},           // last: it sends what is left of the time
	)
	r.inbound = r.compose(
		step{&r.baggage, withBaggage},        // first: it marks the response after the application's own marks are gone
		step{&r.serverSpan, withSpans},       // above deliver: the application's span belongs below the proxy's
		step{&r.authorizing, withAuthorizer}, // below span: its call and its time belong to the proxy's span
		step{&r.limiting, withLimitService},  // below the authorizer: denied requests consume no quota, and its headers can be counted
		step{&r.filtering, withFilters},      // below both: filters see only allowed requests, and can't change the inputs of either check
		step{&r.deliver, always},             // last: only it knows whether the application got a byte
	)
	return r
}

// A stage is one step in processing a request.
type stage interface {
	// forward passes the request on without blocking. It returns the stage itself, wrapping the next stage's response, or that
	// response directly if the stage doesn't need to intercept it.
	forward() l7.Response
	base() *stageBase
}

// needs is the set of features that a request uses. A request skips the stages it doesn't need: their code goes cold between
// system calls, so even a no-op stage would add about 0.1% to the cost of a request.
type needs uint16

const (
	always       needs = 0
	withRules    needs = 1
	withTimeouts needs = 2
	withSpans    needs = 4

	withAuthorizer   needs = 8
	withLimitService needs = 16
	withFilters      needs = 32
	withBaggage      needs = 64
	withAffinity     needs = 128
	withAdopted      needs = 256
)

// step pairs a stage with the condition under which it runs.
type step struct {
	stage stage
	when  needs
}

// stageBase is embedded in every stage. A stage overrides the response methods it needs, but never Cancel, Blocking or Trailers: the
// request implements those for the whole chain, so only the consumer's goroutine touches a stage.
type stageBase struct {
	l7.Response
	r *request

	// following is the next stage for a request whose needs are followingFor, or nil.
	following    stage
	followingFor needs

	step step
	next *stageBase
}

func (l *stageBase) base() *stageBase { return l }

// pass forwards to the next stage that the request needs. It remembers that stage, because each one that it skips costs a cache miss.
func (l *stageBase) pass() l7.Response {
	if l.following == nil || l.followingFor != l.r.needs {
		next := l.next
		for next.step.when&^l.r.needs != 0 {
			next = next.next
		}

		l.following, l.followingFor = next.step.stage, l.r.needs
	}

	return l.following.forward()
}

// Close implements l7.Response.
func (l *stageBase) Close() {
	if l.Response != nil {
		l.Response.Close()
		l.Response = nil
	}
}

func (r *request) compose(steps ...step) (start stageBase) {
	var next *stageBase
	for _, s := range slices.Backward(steps) {
		l := s.stage.base()
		*l, next = stageBase{r: r, step: s, next: next}, l
	}
	return stageBase{r: r, next: next}
}

// final reports whether a head is the last one of its response.
func final(head *l7.ResponseHead) bool { return head.Status >= 200 || head.Status == 101 }

func pending(err error) bool { return err == l7.ErrPending } //nolint:errorlint // never wrapped, by contract

func complete(err error) bool { return err == io.EOF } //nolint:errorlint // never wrapped, by contract

// broken reports whether an error of a response is a failure.
func broken(err error) bool { return err != nil && !pending(err) && !complete(err) }

// view returns b as a string without copying. b must not change while the string is in use.
func view(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) } //nolint:gosec // nothing keeps it

// bytesOf returns a string as bytes that must not be changed.
func bytesOf(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) } //nolint:gosec // heads are only read
