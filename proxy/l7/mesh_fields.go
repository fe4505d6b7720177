package l7

import "github.com/meshd/meshd/proxy/http1"

// The fields by which proxies talk about an exchange. Every field whose name begins with
// "mesh-" is removed where it enters a proxy from a client or from an application, so this
// list only says which ones are understood. Package http2 has three more for itself.
const (
	// FieldTimeout is how long the caller waits for the response, written as grpc-timeout is.
	FieldTimeout = "mesh-timeout"
	// FieldRoute picks subsets for one request: "api=v2, billing=canary".
	FieldRoute = "mesh-route"
	// FieldRule names the rule of the route whose rate limit the request counts against.
	FieldRule = "mesh-rule"
	// FieldMirror marks a copy of a request, whose response is dropped.
	FieldMirror = "mesh-mirror"
	// FieldRetry says that a failure of the request may be retried, and so asks for FieldRetried.
	FieldRetry = "mesh-retry"
	// FieldSource tells an application which service calls. No proxy reads it.
	FieldSource = "mesh-source"

	// FieldError is the [Reason] of a proxy's own response.
	FieldError = "mesh-error"
	// FieldErrorID finds the record of such a response.
	FieldErrorID = "mesh-error-id"
	// FieldDelivered is 0 in such a response if the application has not got the request.
	FieldDelivered = "mesh-delivered"
	// FieldRetried marks a response whose failure has had its retries further down.
	FieldRetried = "mesh-retried"
)

// MeshFields is what [Exchange.Normalize] removed from a request. The handler decides
// whether to believe this client.
type MeshFields struct {
	Timeout, Route, Rule []byte
	Mirror, Retry        bool
	// Count is how many fields there were, unknown ones included.
	Count int
}

func (m *MeshFields) take(f *http1.Field) {
	m.Count++
	switch {
	case http1.EqualFold(f.Name, FieldTimeout):
		m.Timeout = f.Value
	case http1.EqualFold(f.Name, FieldRoute):
		m.Route = f.Value
	case http1.EqualFold(f.Name, FieldRule):
		m.Rule = f.Value
	case http1.EqualFold(f.Name, FieldMirror):
		m.Mirror = true
	case http1.EqualFold(f.Name, FieldRetry):
		m.Retry = true
	case http1.EqualFold(f.Name, FieldSource):
		m.Count-- // a gateway passes on what it got, and means nothing by it
	}
}
