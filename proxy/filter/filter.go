// Package filter is the interface of filters: Go code of your own that is built into mesh-proxy, and sees the requests or the TCP sessions
// that reach a service.
//
//	func main() {
//		meshproxy.Main("", stamp.Type())
//	}
//
// A filter runs only for the services whose service_policy names it, in the proxy in front of their instances. docs/guide/filters.md
// shows the whole way.
//
// # What a filter may rely on
//
//   - The caller has proved [Call.Source], and the intentions, the rate limits and the authorizer have let it pass.
//   - Nothing reaches the port past it. A proxy that lacks a named filter, or can't make it, refuses the port's traffic. So does one that
//     gets TCP for a filter of HTTP alone, or the other way round.
//   - Filters see what goes to the application in the order of the policy, and what comes back in reverse.
//   - It may block. It holds up its own request or session, and no other.
//   - Bodies and streams are pulled. They are read only as fast as the far side takes them, and a sender waits while nobody reads.
//   - An error or a panic in any of its functions or readers fails that request or session, and nothing else.
//   - All strings are its own to keep.
//
// # What a filter has to do
//
//   - Be safe for concurrent use: one value serves all traffic of a service.
//   - Return when its context ends.
//   - Recover in the goroutines that it starts itself. It runs in the proxy's process, which has the keys of all local services, and
//     nothing shields that from a panic there, from os.Exit, or from the memory that a filter takes.
//
// The package is compatible within a major version: fields may be added to its structs, but no methods to its interfaces.
package filter

import (
	"context"
	"io"
	"log/slog"
	"strconv"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// A Type is a kind of filter that a proxy has. It needs NewHTTP, NewTCP or both.
//
// They are called when a plan first names the filter for a service, and again when its config changes. The plan waits for them, so they
// must be quick. ctx ends when no plan in force has this filter any more, although requests that have begun may still use it. After an
// error, they are called again with the next plan.
type Type struct {
	// Name is what a service_policy calls it: a DNS label.
	Name    string
	NewHTTP func(ctx context.Context, s Setup) (HTTP, error)
	NewTCP  func(ctx context.Context, s Setup) (TCP, error)
}

// Setup is what a filter is made from.
type Setup struct {
	Service catalog.Name
	// Config is that of the service_policy.
	Config map[string]string
	// Log is the proxy's, with the names of the filter and the service.
	Log *slog.Logger
}

// HTTP is a filter of requests, in any version of HTTP, gRPC included.
type HTTP interface {
	// FilterRequest is called before the application gets a byte, and may change r until it returns. nil lets the request go on. A
	// [*Refusal] answers it; any other error is answered with 500, and logged. ctx ends when the request is over, cut, or past its deadline.
	FilterRequest(ctx context.Context, r *Request) error
}

// TCP is a filter of sessions that are no HTTP.
type TCP interface {
	// FilterSession is called before the proxy connects to the application, and may change s until it returns. nil lets the session
	// begin, and an error resets it. Any error but a [*Refusal] is logged. ctx ends with the session.
	FilterSession(ctx context.Context, s *Session) error
}

// Call says who calls whom.
type Call struct {
	Source, Destination spiffe.ID
	// Port is the name of the destination's port.
	Port string
}

// A Request is on its way to the application. The intentions have decided by its method, host and path, so a change of those, or of the
// query, has no effect.
type Request struct {
	Call
	Method, Host string
	// Path is normalized: "/%61//b" is "/a/b". A request is refused if applications disagree about its path, as about "/a/../b".
	Path string
	// Query is as it came, without the question mark.
	Query string
	// Upgrade is the protocol that the client asks to switch to, if any. No filter sees what passes after the switch.
	Upgrade string
	Message
	// OnResponse, if the filter sets it, is called with the head of the application's final response. Its errors are as those of
	// FilterRequest. It is not called if there is no such response, or a later filter has refused it.
	OnResponse func(ctx context.Context, r *Response) error
}

// A Response is on its way to the caller. A change of Status has no effect: return a [*Refusal] to answer otherwise.
type Response struct {
	Status int
	Message
}

// A Message is what a filter may change of a request or a response. Trailers pass unseen.
type Message struct {
	Header Header
	// Body is never nil. To watch or change it as it passes, replace it by a reader that reads from it. Reads of it block, and only one
	// may run at a time. A filter that reads from it at once has to put back what it took, for example with [io.MultiReader].
	//
	// An error of the new reader breaks the message off: its receiver never gets all of it. A [*Refusal] in a request's body is the
	// answer, unless the response has begun.
	Body io.Reader
	// Length is that of Body, -1 if it is not known. Set it with a Body of another length; one that is wrong fails the request.
	Length int64
}

// A Session is a TCP connection from a caller to the application.
type Session struct {
	Call
	// FromCaller and FromService are its two directions. To watch or change one, replace it by a reader that reads from it. They can't
	// be read before FilterSession has returned. io.EOF passes on the end of one direction; any other error resets both.
	FromCaller, FromService io.Reader
}

// A Refusal is the error by which a filter turns traffic away on purpose. For a request it is the response, with the header
// "mesh-error: filter-refused". A client of gRPC gets the corresponding status, and Body as its message.
type Refusal struct {
	// Status is from 200 to 599; any other means 403.
	Status int
	Header Header
	Body   string
}

// Error implements error.
func (r *Refusal) Error() string { return "refused by a filter with status " + strconv.Itoa(r.Status) }
