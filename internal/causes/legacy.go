package causes

// This file recovers causes from the messages of releases 0.1.0 to 0.3.0. Each function prefers the code, and reads the text only if
// there is none. The phrases are copies of what those releases sent: never update them to match a reworded message.

import (
	"fmt"
	"hash/fnv"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// Problem returns p with the kind and subject that a current agent would have sent, if they affect how alerts are grouped. Any other
// problem without a kind gets its Fingerprint as the subject.
func Problem(p catalog.Problem) catalog.Problem {
	if p.Kind != "" {
		return p
	}

	upstream, isMissing := missingUpstream(p.Text)

	switch {
	case p.Code == catalog.ProblemUnreachable:
		_, cause, _ := strings.Cut(p.Text, ": ")
		cause, _, _ = strings.Cut(cause, " (instance ")
		p.Kind = catalog.ProblemKind(Failure("", cause))
	case p.Code == catalog.ProblemPlan && hasAnyPrefix(p.Text, "mesh-proxy does not answer", "mesh-proxy is not responding"):
		p.Kind = ProxyHung
	case p.Code == catalog.ProblemPlan && isMissing:
		p.Kind, p.Subject = UpstreamMissing, upstream.String()
	default:
		p.Subject = Fingerprint(p.Text)
	}

	return p
}

func missingUpstream(text string) (catalog.Name, bool) {
	for _, phrase := range []struct{ before, after string }{
		{": there is no service ", ": nobody"},
		{": service ", " does not exist:"},
		{": service ", " has no instances:"},
	} {
		_, rest, _ := strings.Cut(text, phrase.before)
		if service, _, ok := strings.Cut(rest, phrase.after); ok {
			name, err := catalog.ParseName(service)
			return name, err == nil
		}
	}

	return catalog.Name{}, false
}

// Fingerprint identifies a problem that has no kind, as the alert IDs of 0.3.0 did. It hashes only the words of the summary, because
// causes and numbers change while a problem lasts.
func Fingerprint(text string) string {
	summary, _, _ := strings.Cut(text, " → ")
	summary, _, _ = strings.Cut(summary, ": ")

	hash := fnv.New32a()
	for _, word := range strings.FieldsFunc(summary, func(r rune) bool { return r < 'A' }) {
		if len(word) > 2 { // a shorter word may be a unit
			_, _ = hash.Write([]byte(word)) // never fails
		}
	}

	return fmt.Sprintf("%08x", hash.Sum32())
}

// Failure returns the class of a connection failure that a proxy reported.
func Failure(code flow.Failure, text string) flow.Failure {
	switch {
	case code != "":
		return code
	case containsAny(text, "connection refused"):
		return flow.FailureRefused
	case containsAny(text, "i/o timeout", "timed out", "deadline exceeded"):
		return flow.FailureTimeout
	case containsAny(text, "no route to host", "network is unreachable", "not permitted"):
		return flow.FailureUnreachable
	case containsAny(text, "connection reset", "broken pipe", "EOF"):
		return flow.FailureReset
	default:
		return flow.FailureOther
	}
}

// QueryCode returns the code of a query error that an agent or a proxy reported, or "" if text is empty. It returns only known codes.
func QueryCode(code flow.ErrorCode, text string) flow.ErrorCode {
	switch {
	case text == "":
		return ""
	case code == flow.ErrorInvalidQuery, code == flow.ErrorProxyTimeout:
		return code
	case code != "":
		return flow.ErrorOther
	case containsAny(text, "invalid query"):
		return flow.ErrorInvalidQuery
	case text == "a proxy did not answer in time", text == "a proxy did not respond in time":
		return flow.ErrorProxyTimeout
	default:
		return flow.ErrorOther
	}
}

// LateHosts returns the hosts that another server reported as timed out. failed holds that server's message for each failed host.
func LateHosts(late map[string]bool, failed map[string]string) map[string]bool {
	if late != nil {
		return late
	}

	late = map[string]bool{}
	for node, text := range failed {
		if text == "no answer" {
			late[node] = true
		}
	}

	return late
}

// WarningCode returns the code of a warning in an API response, or "" if it has none.
func WarningCode(codes map[string]string, warning string) string {
	switch {
	case len(codes) > 0:
		return codes[warning]
	case containsAny(warning, " has joined already: ", " has already joined: "):
		return WarningNodeJoined
	case containsAny(warning, " has returned, and stays so;", " was rolled back and will not restart automatically;"):
		return WarningRolledBack
	default:
		return ""
	}
}

// SavedListenPhase returns the phase of a ListenCheck that an older agent saved only as its output. It returns NeverListened if the output
// is about other addresses.
func SavedListenPhase(output, addresses string) ListenPhase {
	switch output {
	case "listens at " + addresses, "listening on " + addresses:
		return Listening
	case "takes connections at " + addresses, "accepting connections on " + addresses,
		"UDP at " + addresses + " is not on this host, so only a check can tell whether it listens",
		"UDP address " + addresses + " is not on this host, so only a health check can verify that it is listening":
		return Unlisted
	case "nobody listens at " + addresses + " any more", "no longer listening on " + addresses:
		return StoppedListening
	default:
		return NeverListened
	}
}

// ReportsStoppedListening reports whether a published check is a ListenCheck in the phase StoppedListening. Agents up to 0.4.0 send no
// code, and an operator's check can have the same name.
func ReportsStoppedListening(check catalog.CheckState) bool {
	switch {
	case check.Name != ListenCheck:
		return false
	case check.Code != "":
		return ListenPhase(check.Code) == StoppedListening
	}

	return strings.HasPrefix(check.Output, "no longer listening on ") ||
		strings.HasPrefix(check.Output, "nobody listens at ") && strings.HasSuffix(check.Output, " any more")
}

// IsOldProxyTrailer reports whether a grpc-message trailer was written by a proxy that didn't mark its trailers.
func IsOldProxyTrailer(message string) bool {
	reason, advice, found := strings.Cut(message, ": ")

	return found && hasAnyPrefix(advice, releasedAdvice[reason]...)
}

// releasedAdvice holds the first words of the advice that followed each reason.
var releasedAdvice = map[string][]string{
	"authz-denied":        {"the service's authorizer denies this", "the service's authorizer denied this"},
	"authz-unavailable":   {"the service's authorizer gave no", "the request was rejected because"},
	"bad-request":         {"the request is not valid", "the request is malformed or"},
	"client-gone":         {""},
	"connect-failed":      {"no connection to the chosen", "cannot connect to the selected"},
	"denied":              {"no intention allows this request"},
	"draining":            {"this proxy is shutting down"},
	"early-response":      {""},
	"filter-failed":       {"a filter of the service", "one of the service's filters"},
	"filter-missing":      {"the service's mesh-proxy can't run", "the service's mesh-proxy cannot run"},
	"filter-refused":      {"a filter of the service", "one of the service's filters"},
	"injected":            {"a route or a drill", "a route or fault drill"},
	"internal":            {"a fault of mesh-proxy itself", "internal error in mesh-proxy; search"},
	"no-healthy-instance": {"no instance of the service"},
	"no-leaf":             {"this host has no certificate", "the caller's own host has"},
	"no-route":            {"no service is known by", "no service matches this hostname"},
	"overload":            {"a limit on connections or", "a connection or request limit"},
	"policy-changed":      {""},
	"rate-limited":        {"the service gets more requests", "the service's rate limit was"},
	"request-timeout":     {"the request did not arrive", "the client did not send"},
	"superseded":          {""},
	"timeout":             {"the service did not answer", "the service did not respond"},
	"upgrade-refused":     {"only websocket may be upgraded", "the port does not accept"},
	"upstream-protocol":   {"the service's response is not"},
	"upstream-reset":      {"the service closed the connection", "the service or its proxy"},
}

func containsAny(text string, phrases ...string) bool {
	return slices.ContainsFunc(phrases, func(phrase string) bool { return strings.Contains(text, phrase) })
}

func hasAnyPrefix(text string, phrases ...string) bool {
	return slices.ContainsFunc(phrases, func(phrase string) bool { return strings.HasPrefix(text, phrase) })
}
