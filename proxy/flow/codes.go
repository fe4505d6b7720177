package flow

// A Failure is the machine-readable cause of a failed connection.
type Failure string

// Connection failures. Treat unknown values as FailureOther.
const (
	FailureRefused     Failure = "refused"
	FailureTimeout     Failure = "timeout"
	FailureUnreachable Failure = "unreachable" // there is no route, or a local firewall rejected the packets
	FailureReset       Failure = "reset"       // the other side reset or closed the connection
	FailureTLS         Failure = "tls"
	FailureHandshake   Failure = "handshake" // the TCP connection was established, but the TLS handshake timed out
	FailureOther       Failure = "other"
)

// An ErrorCode is the machine-readable cause of a failed query.
type ErrorCode string

// Error codes. Treat unknown values as ErrorOther.
const (
	// ErrorInvalidQuery corresponds to ErrQuery. If the sender validated the query, the responder is too old for it.
	ErrorInvalidQuery ErrorCode = "invalid_query"
	ErrorProxyTimeout ErrorCode = "proxy_timeout"
	ErrorOther        ErrorCode = "other"
)
