// Package flow defines the types for observing mesh traffic: records of requests and connections, queries that select them, and
// counters for each pair of services. mesh-proxy produces them, agents and servers relay them, and meshctl displays them.
//
// A record has the same content as an access log line, and never includes headers or the query string.
package flow

import (
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Maximum lengths of a record's strings, in bytes. Longer strings are truncated.
const (
	MaxPath   = 256
	MaxHost   = 128
	MaxMethod = 32
	MaxCause  = 256
)

// Kind is the type of traffic that a record describes.
type Kind string

// The kinds.
const (
	HTTP Kind = "http" // a request
	TCP  Kind = "tcp"  // a connection, including a rejected one
)

// Direction identifies which proxy created the record.
type Direction string

// The directions.
const (
	Outbound Direction = "outbound" // the caller's proxy
	Inbound  Direction = "inbound"  // the destination's proxy
)

// Verdict is the outcome of a request or connection, as seen by the proxy that recorded it.
type Verdict string

// The verdicts.
const (
	// Passed: it was forwarded, regardless of the application's response.
	Passed Verdict = "passed"
	// Denied: an intention denies it, or none allows it.
	Denied Verdict = "denied"
	// Refused: the caller failed to authenticate on the mesh port, or a gateway rejected it.
	Refused Verdict = "refused"
	// Failed: the proxy returned some other error of its own, or reset the connection.
	Failed Verdict = "failed"
	// Limited: a rate limit rejected it.
	Limited Verdict = "limited"
)

// Observation is the decision that an intention in observe mode would have made.
type Observation struct {
	// Would is "allow" or "deny"; it is empty if there is no such intention.
	Would     string `json:"would"`
	Intention string `json:"intention,omitempty"`
	Reason    string `json:"reason,omitempty"`
	// Version distinguishes revisions of the same intention.
	Version string `json:"version,omitempty"`
}

// Record describes one request or connection. Empty fields are omitted from its JSON.
type Record struct {
	// Time is the start time.
	Time      time.Time `json:"time"`
	Kind      Kind      `json:"kind"`
	Direction Direction `json:"direction"`
	Verdict   Verdict   `json:"verdict"`
	// Outcome is what the call counts as in the traffic history. Only a server's API sets it.
	Outcome Outcome `json:"outcome,omitempty"`
	// Opened marks the start of a TCP session. Another record follows when it ends.
	Opened bool `json:"opened,omitempty"`
	// Calls is the number of calls aggregated in an Outside record. Time is then the time of the last call.
	Calls uint64 `json:"calls,omitempty"`
	// Node is the host that created the record.
	Node string `json:"node,omitempty"`
	// Source and Destination are identities. Source is zero for an unauthenticated caller.
	Source      spiffe.ID `json:"source,omitzero"`
	Destination spiffe.ID `json:"destination,omitzero"`
	// Port is the name of the destination's port. Endpoint is the instance that was
	// picked, or, on the destination's host, the local instance.
	Port     string `json:"port,omitempty"`
	Endpoint string `json:"endpoint,omitempty"`
	// Peer is the address of the side that opened the connection.
	Peer string `json:"peer,omitempty"`
	// Method, Authority and Path are normalized, as rules see them.
	Method    string `json:"method,omitempty"`
	Authority string `json:"authority,omitempty"`
	Path      string `json:"path,omitempty"`
	// Upgrade is the protocol that the request asked to switch to.
	Upgrade string `json:"upgrade,omitempty"`
	// Status is the status that the client received, or 0 if there was no response.
	Status int `json:"status,omitempty"`
	// GRPC is a gRPC request's status, such as "NOT_FOUND", or "none" if it ended without one.
	GRPC string `json:"grpc_status,omitempty"`
	// Sent is from source to destination, Received in the other direction.
	Sent     int64 `json:"bytes_sent"`
	Received int64 `json:"bytes_received"`
	// DurationMS runs from the first byte of a request to the last byte of its response, or from accepting a connection to closing it.
	DurationMS float64 `json:"duration_ms"`
	// Reason is the failure code: a mesh-error value, or a connection's failure reason.
	Reason string `json:"reason,omitempty"`
	// Cause explains Reason.
	Cause string `json:"cause,omitempty"`
	// Failure classifies Cause if Reason is "connect-failed".
	Failure Failure `json:"failure,omitempty"`
	// Limit identifies the limit if Reason is "overload".
	Limit Limit `json:"limit,omitzero"`
	// Decision is the reason for the authorization decision, Intention is the deciding intention, and Rule is the index of the matching rule.
	Decision  string `json:"decision,omitempty"`
	Intention string `json:"intention,omitempty"`
	Rule      *int   `json:"rule,omitempty"`
	// Observed does not affect the verdict.
	Observed Observation `json:"observed,omitzero"`
	// ErrorID is the mesh-error-id that the client received from this proxy or, if the verdict is Passed, from the
	// destination's proxy. A connection that was not proxied also has one, although its client never sees it.
	ErrorID string `json:"error_id,omitempty"`
	// TraceID identifies the trace that the request belongs to.
	TraceID string `json:"trace_id,omitempty"`
	// Plan is the position of the plan that was active.
	Plan catalog.Position `json:"plan,omitzero"`
}

// Seen is the part of a record that a Filter needs. It references the data without
// copying it, so that a record is built only if a query selects it.
type Seen struct {
	Direction           Direction
	Verdict             Verdict
	Source, Destination spiffe.ID
	Method, Path        []byte
	// Status is the request's CountedStatus.
	Status int
	// Told reports whether the client received an ErrorID.
	Told bool
	// Observed reports whether the record has an Observation.
	Observed bool
}

// Seen returns the part of the record that a Filter needs.
func (r *Record) Seen() Seen {
	return Seen{
		Direction: r.Direction, Verdict: r.Verdict, Source: r.Source, Destination: r.Destination,
		Method: []byte(r.Method), Path: []byte(r.Path), Status: r.countedStatus(), Told: r.ErrorID != "", Observed: r.Observed.Would != "",
	}
}

// Bound truncates overlong strings in a record received from another host.
func (r *Record) Bound() {
	for text, limit := range map[*string]int{
		(*string)(&r.Kind): 8, (*string)(&r.Direction): 8, (*string)(&r.Verdict): 8, &r.Port: 63, &r.Endpoint: MaxHost, &r.Peer: MaxHost,
		&r.Method: MaxMethod, &r.Authority: MaxHost, &r.Path: MaxPath, &r.Upgrade: MaxMethod, &r.Reason: MaxHost, &r.Cause: MaxCause, &r.Decision: MaxHost,
		&r.Intention: 2 * MaxCause, &r.ErrorID: 6, &r.TraceID: traceDigits, (*string)(&r.Failure): 16,
		(*string)(&r.Limit.Origin): 16, &r.Limit.Name: 32,
		&r.Observed.Would: 8, &r.Observed.Intention: 2 * MaxCause, &r.Observed.Reason: MaxHost, &r.Observed.Version: MaxHost,
	} {
		if len(*text) > limit {
			*text = strings.Clone((*text)[:limit])
		}
	}
}

// Own returns the source or the destination, whichever one's proxy created the record.
func (r *Record) Own() spiffe.ID { return own(r.Direction, r.Source, r.Destination) }

// Own returns the source or the destination, whichever one's proxy counted the traffic.
func (e *Edge) Own() spiffe.ID { return own(e.Direction, e.Source, e.Destination) }

func own(d Direction, source, destination spiffe.ID) spiffe.ID {
	if d == Outbound {
		return source
	}
	return destination
}

// Service returns the name of a service's identity, and the zero name for any
// other identity.
func Service(id spiffe.ID) catalog.Name {
	if id.Kind != spiffe.KindService {
		return catalog.Name{}
	}
	return catalog.Name{Namespace: id.Namespace, Name: id.Name}
}

// Short returns an identity as users write it: the name of a service of the trust
// domain or of an unpaired peer, the SPIFFE ID of any other identity, and "?" for none.
func Short(id spiffe.ID, trustDomain string) string {
	switch peer, unpaired := strings.CutSuffix(id.TrustDomain, catalog.UnpairedSuffix); {
	case id.IsZero():
		return "?"
	case unpaired:
		return catalog.WithPeer(peer, Service(id).Short())
	case id.Kind == spiffe.KindService && (trustDomain == "" || id.TrustDomain == trustDomain):
		return Service(id).Short()
	default:
		return id.String()
	}
}

// ValidID reports whether s is a well-formed error ID: six lowercase hexadecimal digits.
func ValidID(s string) bool {
	return len(s) == 6 && strings.Trim(s, "0123456789abcdef") == ""
}

const traceDigits = 32

// ValidTraceID reports whether s is a well-formed trace ID: 32 lowercase hexadecimal digits.
func ValidTraceID(s string) bool {
	return len(s) == traceDigits && strings.Trim(s, "0123456789abcdef") == ""
}

// MayNotCall is the separator in a Cause between a local process and the service that it is not authorized to call as.
const MayNotCall = " may not call as "

// Stranger returns the unauthorized process named in Cause, or "" if the record has a different cause.
func (r *Record) Stranger() string {
	// Use the last match, because a process chooses its own name.
	return r.Cause[:max(strings.LastIndex(r.Cause, MayNotCall), 0)]
}
