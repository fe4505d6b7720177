package discovery

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
)

const (
	// sampleSkew is how far two hosts' times for one connection usually differ, because each polls its own counters.
	sampleSkew = 15 * time.Second
	// maxSampleSkew is the difference beyond which two times can't be for the same connection.
	maxSampleSkew = 2 * time.Minute
)

// A path identifies the connections from one node to one address of another, which both nodes observe.
type path struct {
	source string
	to     netip.AddrPort
}

// An observedCall is a call that may yet turn out not to be a working caller.
type observedCall struct {
	client.DirectCall
	outcome observation.Outcome
}

// correlate lists each direct call once: from its caller's record if there is one, and otherwise from its destination's.
func (g *Graph) correlate() {
	hosts := g.sortedHosts()

	var calls []*observedCall
	for _, h := range hosts {
		calls = append(calls, g.outboundCalls(h)...)
	}

	// The most recent callers come first, because they are the ones that a closed port has refused.
	slices.SortStableFunc(calls, func(a, b *observedCall) int { return cmp.Compare(a.Idle, b.Idle) })

	callers := map[path][]*observedCall{}
	for _, call := range calls {
		key := path{call.Source.Node, call.To}
		callers[key] = append(callers[key], call)
	}

	for _, h := range hosts {
		calls = append(calls, g.inboundCalls(h, callers)...)
	}

	for _, call := range calls {
		g.addCall(call)
	}
}

// outboundCalls returns the direct calls of a host's workloads, and adds their captured calls to g.captured.
func (g *Graph) outboundCalls(h *host) (calls []*observedCall) {
	type caller struct {
		owner observation.Owner
		to    netip.AddrPort
	}

	capturedIdle := map[caller]time.Duration{}
	for _, record := range h.report.Outbound {
		if record.Captured {
			capturedIdle[caller{record.Owner, record.Destination}] = record.Idle
		}
	}

	for _, record := range h.report.Outbound {
		destination := g.hostAt(h, record.Destination.Addr())
		if destination != nil && destination.meshAddress == record.Destination {
			continue
		}

		reached := g.targetAt(destination, record.Destination)
		call := newCall(h.identify(record.Owner), reached, record.Destination, record.Usage)
		call.From = cleanIP(h.meshAddress.Addr())
		call.ReplacedBy = record.ReplacedBy

		switch {
		case record.Captured:
			if isDefined(call.Source) && isDefined(call.Destination) {
				g.captured = append(g.captured, Pair{call.Source.Service, call.Destination.Service})
				g.addLost(call.DirectCall, record.Lost)
			}
		case !isInternal(call.DirectCall):
			idle, wasCaptured := capturedIdle[caller{record.Owner, record.Destination}]
			call.Routed = g.isRouted(call.DirectCall, reached, wasCaptured && idle <= record.Idle)
			calls = append(calls, call)
		}
	}

	return calls
}

// addLost lists a captured call's connections that never reached the proxy, if there are any.
func (g *Graph) addLost(call client.DirectCall, lost observation.Lost) {
	if lost.Connections == 0 {
		return
	}

	call.Connections, call.Open, call.Idle = lost.Connections, 0, catalog.Duration(lost.Idle)
	g.lost = append(g.lost, client.LostCall{DirectCall: call, Blocked: lost.Blocked})
}

// isInternal reports whether a call stays on loopback and doesn't reach another service's port.
func isInternal(call client.DirectCall) bool {
	return call.To.Addr().IsLoopback() && (call.Destination.Service.IsZero() || call.Destination.Service == call.Source.Service)
}

func isDefined(endpoint client.DirectEndpoint) bool {
	return !endpoint.Service.IsZero() && !endpoint.Proposed
}

// targetAt is like host.targetAt, but also knows the adopted addresses whose instances are gone. h may be nil.
func (g *Graph) targetAt(h *host, address netip.AddrPort) target {
	var found target
	if h != nil {
		found = h.targetAt(address)
	}

	adoption, ok := g.adopted[address]
	if ok && found.endpoint.Service.IsZero() && (h == nil || h.name == adoption.Node) {
		return target{endpoint: client.DirectEndpoint{Service: adoption.service, Node: adoption.Node}, port: adoption.Port, stage: adoption.stage}
	}

	return found
}

func newCall(source client.DirectEndpoint, reached target, to netip.AddrPort, usage observation.Usage) *observedCall {
	call := client.DirectCall{
		Source: source, Destination: reached.endpoint, To: to, Port: reached.port,
		Connections: usage.Connections, Open: usage.Open, Idle: catalog.Duration(usage.Idle),
	}

	return &observedCall{call, outcomeOf(source, usage)}
}

// inboundCalls matches a host's inbound records with their callers, and returns what remains.
func (g *Graph) inboundCalls(h *host, callers map[path][]*observedCall) (calls []*observedCall) {
	for _, record := range h.report.Inbound {
		if record.Destination == h.meshAddress {
			continue
		}

		var source client.DirectEndpoint
		sourceHost := g.hostAt(h, record.Source)
		if sourceHost != nil {
			source.Node = sourceHost.name
		}

		reached := g.targetAt(h, record.Destination)
		known := h.ownCallers(reached, callers[path{source.Node, record.Destination}])
		remainder, unexplained := attribute(record, known)
		unexplained = compareOutcomes(record, known) || unexplained

		call := newCall(source, reached, record.Destination, remainder.Usage)
		call.From = record.Source
		call.Refused = remainder.Refused
		if unexplained && !isInternal(call.DirectCall) {
			calls = append(calls, call)
		}
	}

	return calls
}

// ownCallers returns the callers of a path if they may have reached this host. They all have the same destination, which is the
// address's current holder. Before a failover, that was another instance of the same service.
func (h *host) ownCallers(reached target, callers []*observedCall) []*observedCall {
	if len(callers) == 0 {
		return nil
	}

	holder := callers[0].Destination
	if holder.Node == h.name || isDefined(reached.endpoint) && reached.endpoint.Service == holder.Service {
		return callers
	}

	return nil
}

// attribute adds an inbound record's details to its known callers, and returns the connections that they don't explain.
// Counts alone prove nothing, because hosts start observing at different times and SYNs can be retransmitted.
func attribute(record observation.Inbound, callers []*observedCall) (remainder observation.Inbound, unexplained bool) {
	if len(callers) == 0 {
		return record, true
	}

	remainder = record
	for _, call := range callers {
		call.From = record.Source
		remainder.Connections -= min(remainder.Connections, call.Connections)
		remainder.Open -= min(remainder.Open, call.Open)
	}

	lead := callers[0].Idle.Std() - record.Idle
	newer := lead > maxSampleSkew || lead > sampleSkew && remainder.Connections > 0
	if newer {
		remainder.Connections = max(remainder.Connections, 1)
		remainder.Refused = min(remainder.Refused, remainder.Connections)
		return remainder, true
	}

	for _, call := range callers {
		share := min(remainder.Refused, call.Connections-call.Refused)
		call.Refused += share
		remainder.Refused -= share
	}

	// While connections come and go, the two hosts' numbers of open ones differ by chance.
	remainder.Refused = 0
	remainder.Connections = max(remainder.Connections, 1)

	return remainder, remainder.Open > 0 && record.Idle > sampleSkew
}
