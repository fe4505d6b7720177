package explain

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// A reader may ask about any call to or from its own services, so the other side can belong to another team. Facts
// about that side give counts and verdicts, but quote only what these methods allow.

// hiddenDetails replaces text that the reader may not read.
const hiddenDetails = "service:read is required to see the details"

// mayInspect reports whether the reader may read a service, including its policy and the problems on its hosts.
func (q *Question) mayInspect(service catalog.Name) bool {
	return q.MayInspect == nil || q.MayInspect(service)
}

// mayDescribe reports whether the reader may learn a service's ports, endpoints and failover peers. The hosts of an
// allowed caller receive those anyway.
func (q *Question) mayDescribe(service catalog.Name) bool {
	return q.mayInspect(service) || q.mayCall(service)
}

// mayQuote reports whether the reader may see a problem that a host reports for a service. A caller may also see why
// its own hosts have ejected an instance.
func (q *Question) mayQuote(service catalog.Name, p client.HostProblem) bool {
	source, _ := q.caller()
	ejection := p.Code == catalog.ProblemUnreachable || p.Code == catalog.ProblemEjected

	return q.mayInspect(service) || ejection && q.State.Runs(p.On, source) && q.mayCall(service)
}

// policyText returns a text from the destination's service policy, or a substitute if the reader may not read it.
func (q *Question) policyText(text, substitute string) string {
	if q.mayInspect(q.Destination) {
		return text
	}

	return substitute
}
