// Package causes defines the machine-readable causes that components act on, and classifies errors into them. Messages are for people,
// and no component reads them.
package causes

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"slices"
	"syscall"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// The kinds of problems that affect how alerts are grouped. Other kinds only identify an alert, and are named where they are detected.
// The kind of a catalog.ProblemUnreachable is a flow.Failure.
const (
	// ProxyHung means that the proxy is attached to its agent, but doesn't respond.
	ProxyHung catalog.ProblemKind = "proxy-hung"
	// UpstreamMissing means that the service named by the problem's subject is not registered.
	UpstreamMissing catalog.ProblemKind = "upstream-missing"
)

// GatewayRejecting is the problem of an ingress gateway that rejects calls that used to succeed. Its kind is the cause,
// and its subject the site. If a change caused it, its reason is the revision of the plan that brought the change.
const GatewayRejecting catalog.ProblemCode = "gateway_rejecting"

// CertificateRejected is the kind of GatewayRejecting in which clients reject a certificate that has changed.
const CertificateRejected catalog.ProblemKind = "certificate"

// GatewayWarning is the problem of an ingress gateway that has reason for doubt, but no proof. It is always an advisory.
const GatewayWarning catalog.ProblemCode = "gateway_warning"

// The kinds of GatewayWarning.
const (
	// SiteSilent means that the steady traffic of the site in the problem's subject has stopped.
	SiteSilent catalog.ProblemKind = "site-silent"
	// CertificateSuspect means that clients reject the certificate in the problem's subject, or probably will.
	CertificateSuspect catalog.ProblemKind = "certificate-suspect"
)

// ReasonRejected is the reason of a CertificateSuspect problem once the certificate has caused an outage.
const ReasonRejected = "rejected"

// CredentialRejected is the problem and alert code for a rejected credential whose component has no code of its own.
const CredentialRejected = "credential_rejected" //nolint:gosec // an alert code, not a secret

// Codes of API warnings.
const (
	WarningNodeJoined = "node_joined"
	WarningRolledBack = "rolled_back"
	// WarningDatacenters marks a caller whose local decision differs from its decision in another datacenter.
	WarningDatacenters = "datacenters_differ"
)

// ListenCheck is the name of the implicit health check that fails while an application isn't listening.
const ListenCheck = "listening"

// A ListenPhase is what a ListenCheck knows about an application.
type ListenPhase string

// The phases.
const (
	NeverListened    ListenPhase = "never"
	Listening        ListenPhase = "listening"
	Unlisted         ListenPhase = "unlisted" // it counts as reachable, although the kernel doesn't list its socket
	StoppedListening ListenPhase = "stopped"
)

// ErrProxyTimeout is wrapped when a proxy misses the deadline of a query.
var ErrProxyTimeout = errors.New("a proxy did not respond in time")

// ErrHandshakeTimeout is wrapped when a proxy accepts a TCP connection, but the TLS handshake with it doesn't finish in time.
var ErrHandshakeTimeout = errors.New("the TCP connection was accepted, but the TLS handshake timed out")

// OfConnection classifies the error of a failed connection.
func OfConnection(err error) flow.Failure {
	netErr, isNetErr := errors.AsType[net.Error](err)

	switch {
	case errors.Is(err, ErrHandshakeTimeout):
		return flow.FailureHandshake
	case errors.Is(err, syscall.ECONNREFUSED):
		return flow.FailureRefused
	case errors.Is(err, context.DeadlineExceeded), isNetErr && netErr.Timeout():
		return flow.FailureTimeout
	case isAny(err, syscall.EHOSTUNREACH, syscall.ENETUNREACH, syscall.EPERM):
		return flow.FailureUnreachable
	case isAny(err, syscall.ECONNRESET, syscall.EPIPE, io.EOF, io.ErrUnexpectedEOF):
		return flow.FailureReset
	case isTLS(err):
		return flow.FailureTLS
	default:
		return flow.FailureOther
	}
}

func isTLS(err error) bool {
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "remote error" { // an alert from the peer
		return true
	}

	return errors.As(err, new(tls.AlertError)) || errors.As(err, new(tls.RecordHeaderError)) ||
		isAny(err, ca.ErrNoCertificate, ca.ErrPeerChain, ca.ErrUnknownTrustDomain, ca.ErrNotYetValid, ca.ErrExpired,
			ca.ErrUsage, ca.ErrUntrusted, ca.ErrUnexpectedPeer, ca.ErrRevoked)
}

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// OfQuery classifies the error of a failed query.
func OfQuery(err error) flow.ErrorCode {
	remote, isRemote := errors.AsType[*answerError](err)

	switch {
	case isRemote:
		return remote.code
	case errors.Is(err, flow.ErrQuery):
		return flow.ErrorInvalidQuery
	case errors.Is(err, ErrProxyTimeout):
		return flow.ErrorProxyTimeout
	default:
		return flow.ErrorOther
	}
}

// QueryCode returns the code of a query error that an agent or a proxy reported, or "" if text is empty. An unknown code
// becomes flow.ErrorOther.
func QueryCode(code flow.ErrorCode, text string) flow.ErrorCode {
	switch {
	case text == "":
		return ""
	case code == flow.ErrorInvalidQuery, code == flow.ErrorProxyTimeout:
		return code
	default:
		return flow.ErrorOther
	}
}

// AnswerError returns the failure that a response reports, as an error from which OfQuery recovers the code.
func AnswerError(answer *flow.Answer) error {
	return &answerError{code: QueryCode(answer.ErrorCode, answer.Error), text: answer.Error}
}

type answerError struct {
	code flow.ErrorCode
	text string
}

func (e *answerError) Error() string { return e.text }
