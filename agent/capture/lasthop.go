package capture

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/dial"
)

// This file tests the proxy's connections to an application without reaching the application. See agent/internal/stages/DESIGN.md.

const probeTableName = "meshd_pathtest"

var errCaptureOff = errors.New("traffic capture is off")

// A LastHop is a connection from the proxy to an application, as the host's firewall sees it.
type LastHop struct {
	From netip.Addr
	To   netip.AddrPort
	// swapped is set if From is another host's address.
	swapped bool
}

// A LastHopPlanner predicts the addresses that package appdial will choose under a stage. It is not safe for concurrent use.
type LastHopPlanner struct {
	service catalog.Name
	inputs  Inputs
	facts   dialedFacts
	loaded  *Rules // nil while capture is off
}

// LastHopPlanner returns a planner for a service whose adoption will have the given value of preserve_dialed_address.
func (m *Manager) LastHopPlanner(service catalog.Name, preserveDialed bool) *LastHopPlanner {
	planner := &LastHopPlanner{service: service, inputs: m.agent.Inputs(), loaded: m.loaded.Load()}
	planner.facts.refresh()

	planner.inputs.Stages.Dialed = nil
	if preserveDialed {
		planner.inputs.Stages.Dialed = map[catalog.Name][]catalog.AdoptedAddress{service: nil}
	}

	return planner
}

// Plan returns the connection that a call would cause, or the reason that it can't be tested.
func (p *LastHopPlanner) Plan(probe observation.LastHopProbe) (LastHop, error) {
	s, port, accepted := p.acceptedPort(probe)
	if !accepted {
		return LastHop{}, errors.New("root has not accepted the port")
	}

	// A PROXY header doesn't change where the application is.
	defined, onHost := dialedTarget(p.inputs.Services, s, catalog.DefinitionPort{Port: port.Port})
	dialed, affected := dialedPort(p.inputs, &p.facts, s, port)

	switch {
	case p.loaded == nil:
		return LastHop{}, errCaptureOff
	case !onHost:
		return LastHop{}, errors.New("the application is in a container, or otherwise outside the host's network")
	case affected && dialed.Enabled && p.facts.obstacle(port.Port) == "":
		return p.fromCaller(probe.Link, probe.Dialed)
	case affected && dialed.Enabled && !p.loaded.keepsCaller(defined, port):
		return p.fromItself(probe.Dialed)
	case !port.ProxyProtocol && slices.Contains(p.loaded.preserved(), defined):
		return p.fromCaller(probe.Link, defined)
	default:
		return p.fromItself(defined)
	}
}

func (p *LastHopPlanner) acceptedPort(probe observation.LastHopProbe) (source.Service, catalog.DefinitionPort, bool) {
	for _, s := range p.inputs.Services.Services {
		def := s.Definition.WithDefaults()
		if !def.Adoptable || def.Ref() != p.service || def.InstanceID() != probe.Instance {
			continue
		}

		for _, port := range def.Ports {
			if port.Port == probe.Dialed.Port() && port.Protocol != catalog.ProtocolUDP {
				return s, port, true
			}
		}
	}

	return source.Service{}, catalog.DefinitionPort{}, false
}

// isLocal also rejects zones, which are arbitrary text and must not get into a rule.
func (p *LastHopPlanner) isLocal(address netip.Addr) bool {
	return address.Zone() == "" && address.IsLoopback() || slices.Contains(p.facts.addresses, address)
}

func (p *LastHopPlanner) fromItself(app netip.AddrPort) (LastHop, error) {
	if !p.isLocal(app.Addr()) {
		return LastHop{}, fmt.Errorf("the host does not have the address %s now", app.Addr())
	}

	return LastHop{From: app.Addr(), To: app}, nil
}

func (p *LastHopPlanner) fromCaller(link observation.Link, app netip.AddrPort) (LastHop, error) {
	sameHost := p.isLocal(link.From)

	switch {
	case !p.isLocal(app.Addr()), sameHost && !app.Addr().IsLoopback():
		return p.fromItself(app)
	case !p.isLocal(link.To) || !link.From.IsGlobalUnicast() || link.From.Zone() != "":
		return LastHop{}, errors.New("the address from which the caller arrives is unknown, as behind NAT")
	case link.From.Is4() != app.Addr().Is4():
		return LastHop{}, errors.New("the host's mesh address is in a different IP family")
	case !sameHost && !p.loaded.routesSwapTo(app):
		return LastHop{}, errors.New("the host gets the routes for it only once the adoption is written")
	default:
		return LastHop{From: link.From, To: app, swapped: !sameHost}, nil
	}
}

// routesSwapTo reports whether the routing rules can carry a swapped connection to app. For IPv4, the rule for any swap will do.
func (r Rules) routesSwapTo(app netip.AddrPort) bool {
	if slices.Contains(r.preserved(), app) || slices.ContainsFunc(r.swaps(), func(s Swap) bool { return s.target() == app }) {
		return true
	}

	sameSource := func(entrance netip.AddrPort) bool { return entrance.Addr() == loopback(app.Addr()) }

	return app.Addr().Is4() && slices.ContainsFunc(r.entrances(), sameSource)
}

// socketAddresses returns the addresses of the connecting socket, before any translation.
func (h LastHop) socketAddresses() (local, remote netip.Addr) {
	switch {
	case !h.swapped:
		return h.From, h.To.Addr()
	case h.To.Addr().IsLoopback():
		return h.To.Addr(), h.From
	default:
		return loopback(h.From), h.From
	}
}

// TryLastHops makes each connection, diverted to a socket of the agent, and returns its error. If err is set, nothing was tested.
func (m *Manager) TryLastHops(ctx context.Context, dialer *dial.Dialer, hops []LastHop) (results []error, err error) {
	m.probing.Lock()
	defer m.probing.Unlock()

	loaded := m.loaded.Load()
	if loaded == nil {
		return nil, errCaptureOff
	}

	sinks := probeSinks{}
	defer sinks.close()

	for _, hop := range hops {
		if err := sinks.open(ctx, hop.To, loaded.entrances()); err != nil {
			return nil, fmt.Errorf("cannot open a socket for the test: %w", err)
		}
	}

	probeTable := m.AuxiliaryTable(probeTableName)
	defer func() { err = errors.Join(err, probeTable.Remove()) }()

	if err := probeTable.Load(ctx, sinks.chains(hops)); err != nil {
		return nil, fmt.Errorf("cannot load the rules for the test: %w", err)
	}

	results = make([]error, len(hops))

	var attempts sync.WaitGroup
	for i, hop := range hops {
		attempts.Go(func() { results[i] = hop.try(ctx, dialer, sinks.address(hop.To).Port()) })
	}
	attempts.Wait()

	if !probeTable.Loaded() || m.loaded.Load() == nil {
		return nil, errors.New("the rules were removed during the test")
	}

	return results, nil
}

// try connects to the sink's port rather than the application's, so only the table that diverts it can lead it toward the application.
func (h LastHop) try(ctx context.Context, dialer *dial.Dialer, sinkPort uint16) error {
	local, remote := h.socketAddresses()

	connect, source, to := dialer.From, local, remote
	if h.swapped {
		connect, source, to = dialer.AsCaller, remote, local
	}

	conn, err := connect(ctx, source, netip.AddrPortFrom(to, sinkPort))
	if err != nil {
		return err
	}

	_ = conn.SetLinger(0) // a reset leaves no socket that could send a packet after the rules are gone

	return conn.Close()
}

// probeSinks holds the listener that stands in for the application at each address. The kernel completes the handshakes.
type probeSinks map[netip.AddrPort]net.Listener

func (s probeSinks) open(ctx context.Context, app netip.AddrPort, entrances []netip.AddrPort) error {
	if s[app] != nil {
		return nil
	}

	listener, err := listenTransparent(ctx, loopback(app.Addr()))
	if err != nil {
		return err
	}

	s[app] = listener

	// The test's rules would divert real calls.
	port := s.address(app).Port()
	if slices.ContainsFunc(entrances, func(entrance netip.AddrPort) bool { return entrance.Port() == port }) {
		return fmt.Errorf("the proxy uses port %d", port)
	}

	return nil
}

func (s probeSinks) address(app netip.AddrPort) netip.AddrPort {
	address, _ := netip.ParseAddrPort(s[app].Addr().String()) // it is a TCP address

	return address
}

func (s probeSinks) close() {
	for _, listener := range s {
		_ = listener.Close()
	}
}

// chains returns the rules that give each probe the addresses of its hop, and then deliver it to a sink without changing them.
func (s probeSinks) chains(hops []LastHop) string {
	var rules script

	opening := func(hop LastHop) string {
		local, remote := hop.socketAddresses()

		return fmt.Sprintf("%[1]s saddr %[2]s %[1]s daddr %[3]s tcp dport %[4]d", ip(local), local, remote, s.address(hop.To).Port())
	}
	translated := func(app netip.AddrPort) string {
		return fmt.Sprintf("meta l4proto tcp ct status dnat ct original proto-dst %d %s daddr %s tcp dport %d",
			s.address(app).Port(), ip(app.Addr()), app.Addr(), app.Port())
	}

	// These three correspond to the chains of swapAddresses, and run just before them.
	rules.chain("probe_route", "filter hook output priority -121", func() {
		for _, hop := range hops {
			if hop.swapped && hop.From.Is6() && !hop.To.Addr().IsLoopback() {
				rules.rule("%s meta mark set %#x", opening(hop), SwapMark)
			}
		}
	})
	rules.chain("probe_destination", "nat hook output priority -116", func() {
		for _, hop := range hops {
			rules.rule("%s meta skuid %d dnat %s to %s", opening(hop), os.Geteuid(), ip(hop.From), hop.To)
		}
	})
	rules.chain("probe_source", "nat hook postrouting priority 84", func() {
		for _, hop := range hops {
			if hop.swapped {
				rules.rule("%[1]s ct original %[2]s daddr %[3]s snat %[2]s to %[3]s", translated(hop.To), ip(hop.From), hop.From)
			}
		}
	})

	rules.chain("probe_divert", "filter hook prerouting priority 300", func() {
		for app := range s {
			rules.rule(`iif "lo" %s tproxy %s to %s accept`, translated(app), ip(app.Addr()), s.address(app))
			rules.rule(`iif "lo" %s drop`, translated(app))
		}
	})

	return rules.text.String()
}
