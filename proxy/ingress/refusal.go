package ingress

import (
	"time"

	"github.com/meshd/meshd/proxy/l7"
)

// A Cause explains why a gateway rejected a client. The values are used as metric labels.
type Cause string

// The causes.
const (
	NoSite         Cause = "no-site"
	NoRule         Cause = "no-rule"
	AmbiguousPath  Cause = "ambiguous-path"
	BadForwarding  Cause = "forwarded-for"
	BadProxyHeader Cause = "proxy-protocol"
	BadHandshake   Cause = "handshake"
	NoCertificate  Cause = "no-certificate"
	Address        Cause = "address"
	Origin         Cause = "origin"
	Password       Cause = "password"
	Token          Cause = "token"
	BodySize       Cause = "body-size"
	Rate           Cause = "rate"
	Concurrent     Cause = "concurrent"
	Connections    Cause = "connections"
)

// Malformed is the cause for a request that isn't valid HTTP. Unlike the others, it isn't a metric label.
const Malformed = "malformed"

// IsLimit reports whether the cause is a limit on the client's load.
func (c Cause) IsLimit() bool { return c == Rate || c == Concurrent || c == Connections }

// A Refusal is the response to a request that the gateway rejects. Its detail is for operators and is not sent to the client.
type Refusal struct {
	l7.Error
	Cause Cause
}

func refuse(cause Cause, reason l7.Reason, detail string) *Refusal {
	return &Refusal{l7.Error{Reason: reason, Detail: detail}, cause}
}

func tooMany(cause Cause, wait time.Duration, detail string) *Refusal {
	return &Refusal{l7.Error{Reason: l7.RateLimited, RetryAfter: wait, Detail: detail}, cause}
}

func unauthenticated(cause Cause, challenge, detail string) *Refusal {
	const status, code = 401, 16
	return &Refusal{l7.Error{Reason: l7.Denied, Status: status, GRPC: code, Challenge: challenge, Detail: detail}, cause}
}
