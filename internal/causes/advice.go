package causes

import (
	"fmt"

	"github.com/meshd/meshd/proxy/flow"
)

// HandshakeAdvice is the remedy for flow.FailureHandshake. A handshake is the first exchange with full-size packets.
const HandshakeAdvice = "check the MTU between the hosts: if the path drops large packets, lower the MTU or enable TCP MSS clamping; " +
	"otherwise, check whether the destination's proxy is short of CPU"

// LimitAdvice returns the remedy for calls that a limit rejected. Alerts and explanations share it, so that they agree.
func LimitAdvice(limit flow.Limit) string {
	service := flow.Service(limit.Service).Short()

	switch limit.Origin {
	case flow.LimitOfPolicy:
		return fmt.Sprintf("raise the limit on %s (now %d) in the service policy of %s, or reduce the load", limit.Name, limit.Value, service)
	case flow.LimitOfUpstream:
		return fmt.Sprintf("raise the limit on %s (now %d) in the upstream of the caller's service definition, or reduce the load", limit.Name, limit.Value)
	case flow.LimitByDefault:
		return fmt.Sprintf("override the default limit on %s (%d) in a service policy for %s, or reduce the load", limit.Name, limit.Value, service)
	case flow.LimitOfProxy:
		return "reduce the load or add instances: no circuit breaker limit was reached"
	default:
		return "if the calls hit the upstream's limit, raise it where it is set: in the service policy or the upstream, whichever is lower"
	}
}
