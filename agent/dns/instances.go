package dns

import (
	"cmp"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// maxInstances limits a response so that its SRV records fit in one TCP message.
const maxInstances = 512

// selector is [[_PORT.]_TRANSPORT.][GROUP.]SERVICE[.NAMESPACE]. A group (a subset or a tag) requires
// the namespace, because otherwise a new namespace could take over the name.
type selector struct {
	service                catalog.Name
	group, port, transport string
}

func parseSelector(labels []string) (sel selector, ok bool) {
	if len(labels) > 2 && labels[0][0] == '_' && len(labels[0]) > 1 && labels[1][0] == '_' {
		sel.port, labels = labels[0][1:], labels[1:]
	}
	if len(labels) > 1 && (labels[0] == "_tcp" || labels[0] == "_udp") {
		sel.transport, labels = labels[0][1:], labels[1:]
	}
	if len(labels) == 3 {
		sel.group, labels = labels[0], labels[1:]
	}
	if sel.service = (catalog.Name{Namespace: catalog.DefaultNamespace, Name: labels[0]}); len(labels) == 2 {
		sel.service.Namespace = labels[1]
	}
	return sel, len(labels) <= 2 && (sel.port == "" || sel.transport != "")
}

// instances answers with the usable instances of a service.
func (s *Server) instances(q question, sel selector) answer {
	err := s.host.Use(catalog.Name{}, sel.service)
	found := s.find(q, sel.service)
	switch {
	case found == nil && err != nil:
		return failed(wire.ExtendedErrorCodeOther, err.Error())
	case found == nil:
		return unknown("the service's instances are not cached on this host and have not been received from a server yet")
	case found.Denied != "": // not REFUSED, which makes resolvers send the name to an external server
		return empty(healthTTL).because(wire.ExtendedErrorCodeProhibited, found.Denied)
	}
	port, ok := portOf(found.Specs.Service, sel.port)
	switch {
	case !ok || sel.port != "" && !port.Protocol.SameTransport(catalog.Protocol(sel.transport)):
		return absent(sel.service.Short() + " has no such port: see meshctl services")
	case sel.transport != "" && (sel.port == "" || q.Qtype != wire.TypeSRV):
		return empty(absentTTL)
	}
	virtual, _, _ := q.view.Directory().Addresses(sel.service)
	if q.uncaptured(virtual) != "" {
		virtual = netip.Addr{}
	}
	targets := s.targetsOf(found, port.Name, sel.group, virtual)
	switch {
	case len(targets) == 0 && sel.group != "":
		return empty(healthTTL).because(wire.ExtendedErrorCodeOther, "no usable instance has this subset or tag")
	case len(targets) == 0:
		return empty(healthTTL).because(wire.ExtendedErrorCodeOther, "no usable instance")
	case q.Qtype == wire.TypeSRV:
		return q.locations(targets, sel.targetDomain())
	}
	addresses := make([]netip.Addr, len(targets))
	for i, t := range targets {
		addresses[i] = t.Addr()
	}
	return q.addresses(healthTTL, addresses...)
}

type target struct {
	netip.AddrPort
	weight uint16
}

// targetsOf returns, in random order, the instances of a group that a proxy would use. An external
// destination doesn't listen on any mesh host, so it gets the virtual address. A DNS client can't fail over as a proxy
// does, so a quarantined node counts as stale unless this host can connect to it.
func (s *Server) targetsOf(found *plan.Found, port, group string, virtual netip.Addr) (all []target) {
	settings, best, captured := found.Specs.Policy.For(port), catalog.TierStale, s.host.Captured()
	_, subset := settings.Subsets[group]
	membership := found.Specs.Membership(port)
	for _, e := range found.Endpoints {
		if s.host.ResolvedRole != nil && len(found.Specs.Policy.Roles) > 0 {
			if resolved, ok := s.host.ResolvedRole(e.Instance.Key()); ok {
				e = plan.WithResolvedRole(e, resolved)
			}
		}

		i := e.Instance
		e.Stale = e.Stale || e.Quarantined && !s.host.Reachable(i.Node)
		at := locate(i, port, captured, virtual)
		switch {
		case !at.IsValid() || e.Tier() < best,
			subset && !membership.Serves(e, group),
			!subset && group != "" && !slices.ContainsFunc(i.ListedTags(), func(tag string) bool { return strings.EqualFold(tag, group) }):
			continue
		case e.Tier() > best:
			all, best = all[:0], e.Tier()
		}
		all = append(all, target{at, uint16(max(i.Weight, 1))}) //nolint:gosec // at most catalog.MaxWeight
	}
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(len(all), maxInstances)]
}

// locate returns where a port of an instance responds. The result is invalid if that isn't at an IP address.
func locate(i catalog.Instance, port string, captured bool, virtual netip.Addr) netip.AddrPort {
	own := slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Name == port })
	switch {
	case own < 0:
		return netip.AddrPort{}
	case i.External != "":
		return netip.AddrPortFrom(virtual, i.Ports[own].Port)
	}
	at := i.Locate(port, captured)
	address, _ := netip.ParseAddr(at.Host)
	if node, _ := netip.ParseAddrPort(i.MeshAddress); address.IsLoopback() && address != node.Addr() {
		// These names also identify the hosts of a service, so an application on the host's loopback keeps its node's address.
		if _, err := netip.ParseAddr(cmp.Or(i.Binding, catalog.DefaultAddress)); err != nil {
			return netip.AddrPort{}
		}
		address = node.Addr()
	}
	return netip.AddrPortFrom(address.Unmap(), at.Port)
}

// locations answers with SRV records, and the addresses of their targets, whose names are in domain.
func (q question) locations(targets []target, domain string) (a answer) {
	ports := map[netip.Addr][]uint16{}
	for _, t := range targets {
		name, seen := literalName(t.Addr(), domain), ports[t.Addr()]
		if len(seen) == 0 {
			a.extra = append(a.extra, addressRecord(name, stableTTL, t.Addr()))
		}
		if !slices.Contains(seen, t.Port()) {
			ports[t.Addr()] = append(seen, t.Port())
			a.records = append(a.records, &wire.SRV{Hdr: header(q.Name, wire.TypeSRV, healthTTL), Priority: 1, Weight: t.weight, Port: t.Port(), Target: name})
		}
	}
	return a
}

// find returns what the host knows about a service, or nil. Until the lookup topic arrives, it falls
// back to an upstream's topic, because the servers may be down.
func (s *Server) find(q question, service catalog.Name) *plan.Found {
	if found := s.decoded.get(q.view, view.Instances(service)); found != nil {
		return found
	}
	for _, caller := range q.callers {
		if found := s.decoded.get(q.view, view.Upstream(caller, service)); found != nil && found.Denied == "" {
			return found
		}
	}
	return nil
}

// decoded caches each requested topic, in decoded form, until it changes.
type decoded struct {
	mu     sync.Mutex
	of     *view.Snapshot
	topics map[view.Topic]*plan.Found
	// outdated are the topics that have changed since they were decoded.
	outdated map[view.Topic]bool
}

func newDecoded() *decoded {
	return &decoded{of: new(view.Snapshot), topics: map[view.Topic]*plan.Found{}, outdated: map[view.Topic]bool{}}
}

func (d *decoded) get(s *view.Snapshot, topic view.Topic) *plan.Found {
	if _, ok := s.Get(topic, "service"); !ok {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.of != s {
		for t := range s.TouchedTopics(d.of) {
			switch {
			case !s.Has(t):
				delete(d.topics, t)
				delete(d.outdated, t)
			case d.topics[t] != nil:
				d.outdated[t] = true
			}
		}
		d.of = s
	}
	if d.topics[topic] == nil {
		d.topics[topic] = new(plan.Lookup(s, topic))
	} else if d.outdated[topic] {
		d.topics[topic] = new(d.topics[topic].Updated(s, topic))
		delete(d.outdated, topic)
	}
	return d.topics[topic]
}
