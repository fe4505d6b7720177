package l7

import "github.com/meshd/meshd/proxy/http1"

// The fields that proxies use to exchange metadata. Every field whose name starts with "mesh-" is stripped when it enters a proxy from a
// client or an application, so this list only defines the ones that are understood. Package http2 has three more of its own.
const (
	// FieldTimeout is how long the caller waits for the response, in the format of grpc-timeout.
	FieldTimeout = "mesh-timeout"
	// FieldRoute picks subsets for one request: "api=v2, billing=canary".
	FieldRoute = "mesh-route"
	// FieldRule names the route rule whose rate limit the request counts against. It is repeated if there are several.
	FieldRule = "mesh-rule"
	// FieldMirror marks a copy of a request, whose response is dropped.
	FieldMirror = "mesh-mirror"
	// FieldRetry marks a request that may be retried on failure, and thereby requests FieldRetried.
	FieldRetry = "mesh-retry"
	// FieldReady requests a [StatusReady] response once the destination's proxy has a connection to the application.
	FieldReady = "mesh-ready"
	// FieldWait marks a request that has no other instance to go to, and should wait if the application's accept queue is full.
	// It can hold a limit in the format of grpc-timeout.
	FieldWait = "mesh-wait"
	// FieldWaitFor is the name under which 0.7.0 sends FieldWait for short waits. The next release can stop reading it.
	FieldWaitFor = "mesh-wait-for"
	// FieldClient is the IP address on the socket of an ingress gateway's client. A reverse proxy sets it to any value to mark a
	// request from outside the mesh.
	FieldClient = "mesh-client"
	// FieldDialed is the adopted address that the client connected to.
	FieldDialed = "mesh-dialed"
	// FieldTicket names the reservation that holds the client's connection to the application, in hexadecimal.
	FieldTicket = "mesh-ticket"
	// FieldSource tells an application which service is calling. No proxy reads it.
	FieldSource = "mesh-source"

	// FieldError is the [Reason] of a proxy's own response.
	FieldError = "mesh-error"
	// FieldErrorID identifies the record of such a response.
	FieldErrorID = "mesh-error-id"
	// FieldDelivered is 0 in such a response if the application did not receive the request.
	FieldDelivered = "mesh-delivered"
	// FieldRetried marks a failed response that has already been retried further along the call chain.
	FieldRetried = "mesh-retried"
	// FieldKeepAlive carries the application's [ResponseHead.KeepAlive] to the caller's proxy.
	FieldKeepAlive = "mesh-keep-alive"
)

// MeshFields holds the fields that [Exchange.Normalize] removed from a request. The handler decides whether to trust the client.
type MeshFields struct {
	Timeout, Route, Rule, Wait []byte
	Mirror, Retry, Ready       bool
	// OtherRules holds the values of FieldRule before the last one, which is Rule.
	OtherRules [][]byte
	// Client, Dialed and Ticket are the values of FieldClient, FieldDialed and FieldTicket.
	Client, Dialed, Ticket []byte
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
		if len(m.Rule) > 0 {
			m.OtherRules = append(m.OtherRules, m.Rule)
		}
		m.Rule = f.Value
	case http1.EqualFold(f.Name, FieldMirror):
		m.Mirror = true
	case http1.EqualFold(f.Name, FieldRetry):
		m.Retry = true
	case http1.EqualFold(f.Name, FieldReady):
		m.Ready = true
	case http1.EqualFold(f.Name, FieldWait), http1.EqualFold(f.Name, FieldWaitFor):
		m.Wait = f.Value
	case http1.EqualFold(f.Name, FieldClient):
		m.Client = f.Value
	case http1.EqualFold(f.Name, FieldDialed):
		m.Dialed = f.Value
	case http1.EqualFold(f.Name, FieldTicket):
		m.Ticket = f.Value
	case http1.EqualFold(f.Name, FieldSource):
		m.Count-- // a gateway merely passes on the value that it received
	}
}
