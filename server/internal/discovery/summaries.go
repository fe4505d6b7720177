package discovery

import (
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/observation"
)

// A servedAddress is an address of a service, with the sources of its working callers.
type servedAddress struct {
	address netip.AddrPort
	nodes   map[*host]bool
	// outsiders is set if a source belongs to no node, and unlisted if there were too many sources to list.
	outsiders, unlisted bool
}

// reviewSummaries treats a host's summarized connections as an overflow only if one of them may have reached a service.
func (g *Graph) reviewSummaries() {
	served := g.servedAddresses()

	for _, h := range g.hosts {
		idle, found := h.latestHiddenCall(served)
		if !found {
			continue
		}

		h.report.Observed = min(h.report.Observed, idle)
		if idle < observation.OverflowPeriod {
			h.markUnknown(Overflow)
		}
	}
}

// servedAddresses needs only the destinations' records, because a service whose own host is unknown is unknown anyway.
func (g *Graph) servedAddresses() []*servedAddress {
	var all []*servedAddress

	for _, h := range g.hosts {
		byAddress := map[netip.AddrPort]*servedAddress{}

		for _, record := range h.report.Inbound {
			if record.Outcome == observation.Failed || g.targetAt(h, record.Destination).endpoint.Service.IsZero() {
				continue
			}

			served := byAddress[record.Destination]
			if served == nil {
				served = &servedAddress{address: record.Destination, nodes: map[*host]bool{}}
				byAddress[record.Destination] = served
				all = append(all, served)
			}

			source := g.hostAt(h, record.Source)

			switch {
			case source != nil:
				served.nodes[source] = true
			case record.Source.IsValid():
				served.outsiders = true
			default:
				served.unlisted = true
			}
		}
	}

	return all
}

// mayBeCalledBy reports whether one of the address's callers may be on a host.
func (s *servedAddress) mayBeCalledBy(h *host) bool {
	if s.nodes[h] || s.unlisted {
		return true
	}

	// A host reaches another kind of network through NAT, so it looks like an outsider there.
	ip := s.address.Addr()
	sameKind := func(own netip.Addr) bool {
		return own.Is4() == ip.Is4() && observation.IsPrivate(own) == observation.IsPrivate(ip)
	}

	return s.outsiders && !slices.ContainsFunc(h.report.Addresses, sameKind)
}

// latestHiddenCall returns the time since the last summarized connection that may have reached a service.
func (h *host) latestHiddenCall(served []*servedAddress) (idle time.Duration, found bool) {
	if len(h.report.Summaries) == 0 {
		return 0, false
	}

	// These are the summaries, without their times, that would include a call to a service.
	relevant := map[observation.Summary]bool{}
	add := func(scope observation.Scope, port uint16) {
		relevant[observation.Summary{Scope: scope, Port: port}] = true
		relevant[observation.Summary{Scope: scope}] = true
	}

	for port := range h.targets { // calls within a host have no inbound record
		add(observation.Nearby, port)
	}
	for _, s := range served {
		if s.mayBeCalledBy(h) {
			add(observation.ScopeOf(s.address.Addr(), h.report.Addresses), s.address.Port())
		}
	}

	for _, summary := range h.report.Summaries {
		if relevant[observation.Summary{Scope: summary.Scope, Port: summary.Port}] && (!found || summary.Idle < idle) {
			idle, found = summary.Idle, true
		}
	}

	return idle, found
}
