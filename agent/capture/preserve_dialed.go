package capture

import (
	"cmp"
	"net"
	"net/netip"
	"runtime"
	"slices"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// This file decides which ports see the addresses that their callers dialed. See DESIGN.md.

// DialedPort is an adopted port that preserve_dialed_address affects, or would affect.
type DialedPort struct {
	// ServerName identifies the port, as in proxy.Inbound.
	ServerName string `json:"server_name"`
	// Enabled is set if the adoption has the setting.
	Enabled bool `json:"enabled,omitzero"`
	// Local is the address in the service's definition.
	Local netip.AddrPort `json:"local"`
	// Listed are the IP addresses that the adoption lists for the port, on any node.
	Listed []netip.Addr `json:"listed,omitempty"`
	// Obstacle, if not empty, is why the application can't see both the dialed address and its caller's address.
	Obstacle string `json:"obstacle,omitempty"`
	// KeepsCaller is set if the obstacle costs the dialed address, so calls still go to Local. Otherwise, it costs the caller's.
	KeepsCaller bool `json:"keeps_caller,omitzero"`
}

// dialedTarget returns a port's defined address. It reports false if the port is not a TCP port in the host's network, or if the
// application expects the proxy's own connections.
func dialedTarget(services *source.Snapshot, s source.Service, port catalog.DefinitionPort) (netip.AddrPort, bool) {
	def := s.Definition.WithDefaults()
	address, err := netip.ParseAddr(def.Address)
	address = address.Unmap()

	onHost := def.External == "" && !s.Guest && s.Network.Name() == "" && !isPublished(services, def.Workload)
	plainTCP := port.Protocol != catalog.ProtocolUDP && !port.ProxyProtocol
	usable := err == nil && address.Zone() == "" && (address.IsLoopback() || address.IsGlobalUnicast())

	return netip.AddrPortFrom(address, port.Port), def.Adoptable && onHost && plainTCP && usable && runtime.GOOS == "linux"
}

// dialedFacts caches what the dialed ports depend on. It asks the kernel only on hosts with adoptions.
type dialedFacts struct {
	fresh     bool
	addresses []netip.Addr
	// own is Rules.OwnAddresses, which includes a standby's floating addresses.
	own []netip.Addr
	// listeners keeps a port's last value while its application is down.
	listeners    map[uint16]listenerFacts
	markObstacle string
}

// listenerFacts describes the sockets that listen on one port.
type listenerFacts struct {
	loopbackOnly bool
	// marked is set if one has SO_MARK, so that its connections can't inherit SwapMark.
	marked bool
}

func (f *dialedFacts) refresh() {
	if f.fresh {
		return
	}

	f.fresh = true
	f.addresses = globalAddresses()
	f.markObstacle = markObstacle()

	sockets, _ := procnet.Scan() // if the scan fails, the last values stay
	f.updateListeners(sockets)
}

func (f *dialedFacts) updateListeners(sockets []procnet.Socket) {
	if f.listeners == nil {
		f.listeners = map[uint16]listenerFacts{}
	}

	for _, socket := range sockets {
		f.listeners[socket.Address.Port()] = listenerFacts{loopbackOnly: true}
	}

	for _, socket := range sockets {
		if port := socket.Address.Port(); !socket.Address.Addr().Unmap().IsLoopback() {
			f.listeners[port] = listenerFacts{marked: f.listeners[port].marked || socket.Mark != 0}
		}
	}
}

// globalAddresses returns the addresses at which other hosts may reach this one.
func globalAddresses() (all []netip.Addr) {
	addresses, _ := net.InterfaceAddrs() // without them, only listed addresses get rules
	for _, address := range addresses {
		prefix, err := netip.ParsePrefix(address.String())
		if err == nil && prefix.Addr().IsGlobalUnicast() {
			all = append(all, prefix.Addr())
		}
	}

	return all
}

// dialedPort returns a port's entry, without an obstacle. It reports false if the setting doesn't affect the port.
func dialedPort(in Inputs, f *dialedFacts, s source.Service, port catalog.DefinitionPort) (DialedPort, bool) {
	def := s.Definition.WithDefaults()
	addresses, enabled := in.Stages.Dialed[def.Ref()]
	if !enabled && in.Stages.Local[def.Ref()].Stage == "" {
		return DialedPort{}, false
	}

	local, ok := dialedTarget(in.Services, s, port)
	if !ok {
		return DialedPort{}, false
	}

	f.refresh()

	dialed := DialedPort{ServerName: proxy.ServerName(port.Name, def.ID, def.Name, def.Namespace), Enabled: enabled, Local: local}
	for _, entry := range addresses {
		address, err := netip.ParseAddrPort(entry.Address)

		// An address that another node has now can move here. One that a neighboring instance has stays there.
		isNeighbor := entry.Node == in.Node && cmp.Or(entry.Instance, def.Name) != def.InstanceID()
		if err == nil && address.Port() == port.Port && address.Addr().IsGlobalUnicast() && !isNeighbor {
			dialed.Listed = append(dialed.Listed, address.Addr())
		}
	}

	if local.Addr().IsLoopback() {
		return dialed, !f.listeners[port.Port].loopbackOnly
	}

	return dialed, slices.Contains(slices.Concat(f.addresses, f.own, dialed.Listed), local.Addr())
}

// preserveDialed adds the dialed ports of an instance. Their swaps have no selectors yet. Call it after preserve.
func (d *derivation) preserveDialed(s source.Service) {
	host := d.networks[""]
	d.facts.dialed.own = host.OwnAddresses

	for _, port := range s.Definition.WithDefaults().Ports {
		dialed, ok := dialedPort(d.Inputs, &d.facts.dialed, s, port)
		if !ok {
			continue
		}

		dialed.Obstacle = d.facts.dialed.obstacle(port.Port)
		if d.excluded[port.Port] != "" {
			dialed.Obstacle = "it is excluded from traffic capture"
		}

		switch {
		case dialed.Obstacle != "":
			dialed.KeepsCaller = host.keepsCaller(dialed.Local, port)
		case dialed.Enabled:
			// With rules for the host's other addresses too, a newly listed one is ready before its first caller is redirected.
			host.addSwaps(dialed.Local, slices.Concat(dialed.Listed, d.facts.dialed.addresses))
		}

		host.Dialed.Ports = append(host.Dialed.Ports, dialed)
	}
}

// obstacle returns why the connections to a port can't inherit SwapMark, or "".
func (f *dialedFacts) obstacle(port uint16) string {
	if f.listeners[port].marked {
		return "the application sets a firewall mark on its listening socket"
	}

	return f.markObstacle
}

// keepsCaller reports whether a port with an obstacle sees its caller's address, rather than the dialed one.
func (r Rules) keepsCaller(local netip.AddrPort, port catalog.DefinitionPort) bool {
	return slices.Contains(r.Preserved, local) && (port.PreserveCallerAddress || !isWebPort(port))
}

// isWebPort reports whether a port probably belongs to a web server. Those choose a site by the dialed address, whereas databases
// grant access by the caller's.
func isWebPort(port catalog.DefinitionPort) bool {
	return port.Protocol != catalog.ProtocolTCP || slices.Contains([]uint16{80, 443, 8000, 8080, 8443}, port.Port)
}

// Dialed returns the dialed ports, and the swaps that are loaded for them. Changed signals a new result. If capture is off, it
// derives the ports from the result of wanted, which stands in for Stages.Dialed.
func (m *Manager) Dialed(wanted func() map[catalog.Name][]catalog.AdoptedAddress) DialedRules {
	loaded, next := m.loaded.Load(), m.wanted.Load()
	if next != nil && loaded != nil {
		return loaded.Dialed.withListed(next.networks[""])
	}

	services := wanted()
	if len(services) == 0 {
		return DialedRules{}
	}

	in := m.agent.Inputs()
	in.Stages.Dialed = services

	var rules DialedRules
	var known dialedFacts

	for _, s := range in.Services.Services {
		for _, port := range s.Definition.WithDefaults().Ports {
			if dialed, ok := dialedPort(in, &known, s, port); ok {
				dialed.Obstacle = "traffic capture is off"
				rules.Ports = append(rules.Ports, dialed)
			}
		}
	}

	return rules
}
