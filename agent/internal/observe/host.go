package observe

import (
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// Inputs is what the rest of the agent knows about the host.
type Inputs struct {
	Services []source.Service
	Groups   []source.Group
	// Capture has the host's rules first. It is empty while capture is off.
	Capture  []*capture.Rules
	Adoption func(catalog.Name) (catalog.Adoption, bool)
	// CapturePorts are where the proxy accepts captured connections. They are known even while capture is off.
	CapturePorts capture.PortRange
	// ProxyUser is 0 if the proxy has no user of its own.
	ProxyUser uint32
	// MeshPorts belong to meshd on every host. MeshAddresses are the servers and the local proxy's listeners.
	MeshPorts     []uint16
	MeshAddresses []netip.AddrPort
}

// cgroupPaths resolves the hashes that identify the cgroups of sockets.
type cgroupPaths interface {
	// path returns "" for the root and for unknown cgroups.
	path(hash uint32) string
	// own returns the agent's cgroup, like path.
	own() string
}

// host is a snapshot of everything that is needed to interpret a connection.
type host struct {
	Inputs
	discover  bool
	agentUser uint32
	cgroups   cgroupPaths // nil while nothing is observed

	addresses  []netip.Addr
	containers map[netip.Addr]source.Group // those with their own network
	published  []listener
	listeners  map[uint16][]listener // TCP only
	ports      map[uint16]servicePort
	workloads  map[socketOwner]workload // a cache
}

// listener is a listening socket or a published port.
type listener struct {
	socket
	container     string
	containerPort uint16
	udp           bool
}

// servicePort is a TCP port of a defined service, in the host's network.
type servicePort struct {
	service catalog.Name
	stage   catalog.Stage
	// directExpected is set if the service's adoption allows direct callers, or if the port is Nomad's own.
	directExpected bool
	// published is where a platform publishes the port, if it does.
	published netip.Addr
	// protection is nil unless the port is protected, or will be after its permissive period.
	protection *capture.Protected
}

func newHost(inputs Inputs, discover bool) *host {
	h := &host{
		Inputs:     inputs,
		discover:   discover,
		agentUser:  uint32(os.Geteuid()), //nolint:gosec // a user ID
		containers: map[netip.Addr]source.Group{},
		ports:      map[uint16]servicePort{},
		workloads:  map[socketOwner]workload{},
	}

	if h.ProxyUser == h.agentUser {
		h.ProxyUser = 0
	}

	for _, group := range inputs.Groups {
		if group.Container != "" {
			h.addContainer(group)
		}
	}

	for _, service := range inputs.Services {
		if !service.Guest && service.Definition.External == "" && service.Definition.Gateway == nil && service.Ingress == nil {
			h.addService(service)
		}
	}

	return h
}

func (h *host) addContainer(group source.Group) {
	if address, err := netip.ParseAddr(group.Address); err == nil && group.Network.Name() != "" {
		h.containers[address] = group
	}

	for key, text := range group.Published {
		number, transport, _ := strings.Cut(key, "/")
		port, _ := strconv.ParseUint(number, 10, 16)

		if address, err := ParseListenAddress(text); err == nil {
			h.published = append(h.published, listener{
				socket: socket{local: address}, container: group.Container, containerPort: uint16(port), udp: transport == "udp",
			})
		}
	}
}

func (h *host) addService(service source.Service) {
	// Checks and upstreams don't matter here, and their defaults are the costly ones.
	definition := service.Definition
	definition.Checks, definition.Upstreams = nil, nil
	definition = definition.WithDefaults()

	var adoption catalog.Adoption
	if definition.Adoptable {
		adoption, _ = h.Adoption(definition.Ref())
	}

	migrating := adoption.Stage == catalog.StageSeen || adoption.Stage == catalog.StageRouted
	// Nomad's agents register themselves so that they can find each other, and always connect directly.
	nomadAgent := service.Registration != nil && nomad.IsAgentID(definition.Meta[consul.MetaID])

	for _, port := range definition.Ports {
		if port.Protocol == catalog.ProtocolUDP || port.Port == 0 {
			continue
		}

		entry := servicePort{service: definition.Ref(), stage: adoption.Stage, protection: h.protection(service, port.Port)}
		keptOpen := slices.Contains(adoption.OpenPorts, port.Name)
		entry.directExpected = entry.protection == nil && (migrating || nomadAgent || keptOpen)

		number := port.Port
		if service.Network.Name() != "" {
			address, err := ParseListenAddress(service.Published[source.PortKey(port.Port, port.Protocol)])
			if err != nil || service.Transparent != nil { // a transparent proxy's job lists the ports that it wants open
				continue
			}

			number, entry.published = address.Port(), address.Addr()
		}

		h.ports[number] = entry
	}
}

func (h *host) protection(service source.Service, port uint16) *capture.Protected {
	for _, rules := range h.Capture {
		for i, protected := range rules.Protected {
			if protected.Port == port && protected.Transport == "tcp" && rules.Network.Name() == service.Network.Name() {
				return &rules.Protected[i]
			}
		}
	}

	return nil
}

func (h *host) protectedPorts() (ports []uint16) {
	for number, port := range h.ports {
		if port.protection != nil {
			ports = append(ports, number)
		}
	}

	slices.Sort(ports)

	return ports
}

func (h *host) setListeners(sockets []socket) {
	h.listeners = make(map[uint16][]listener, len(sockets))
	for _, one := range h.withPublished(sockets, false) {
		h.listeners[one.local.Port()] = append(h.listeners[one.local.Port()], one)
	}
}

// withPublished returns the listeners of one transport. The sockets that an engine opens for a published port count as the container's.
func (h *host) withPublished(sockets []socket, udp bool) []listener {
	published := slices.DeleteFunc(slices.Clone(h.published), func(l listener) bool { return l.udp != udp })
	all := slices.Grow(slices.Clone(published), len(sockets))

	for _, socket := range sockets {
		one := listener{socket: socket, udp: udp}

		i := slices.IndexFunc(published, func(l listener) bool { return covers(l.local, socket.local) })
		if i >= 0 {
			one = published[i]
			one.local = socket.local
		}

		all = append(all, one)
	}

	return all
}

// covers reports whether a listening address receives the connections to a local address.
func covers(listening, address netip.AddrPort) bool {
	return listening == address || listening.Port() == address.Port() && listening.Addr().IsUnspecified()
}

func (h *host) listensOn(address netip.AddrPort) bool {
	return slices.ContainsFunc(h.listeners[address.Port()], func(l listener) bool { return covers(l.local, address) })
}

// publishes reports whether a container publishes one of its own ports.
func (h *host) publishes(container string, port uint16) bool {
	return slices.ContainsFunc(h.published, func(l listener) bool { return l.container == container && l.containerPort == port })
}

// isOpen reports whether a port listens on an address other than loopback.
func (h *host) isOpen(port uint16) bool {
	published := h.ports[port].published
	if published.IsValid() {
		return !published.IsLoopback()
	}

	return slices.ContainsFunc(h.listeners[port], func(l listener) bool {
		return !l.local.Addr().IsLoopback() && !h.isMeshAddress(l.local)
	})
}

func (h *host) isLocal(address netip.Addr) bool {
	return address.IsLoopback() || address.IsUnspecified() || slices.Contains(h.addresses, address)
}

func (h *host) isContainer(address netip.Addr) bool {
	_, ok := h.containers[address]
	return ok
}

// ParseListenAddress parses IP:PORT, where an empty IP address stands for all addresses.
func ParseListenAddress(text string) (netip.AddrPort, error) {
	if strings.HasPrefix(text, ":") {
		text = "0.0.0.0" + text
	}

	return netip.ParseAddrPort(text)
}

// hostAddresses returns the addresses at which other hosts may reach this one.
func hostAddresses() (all []netip.Addr) {
	addresses, _ := net.InterfaceAddrs() // without them, callers are reported by address instead of by node
	for _, address := range addresses {
		if prefix, err := netip.ParsePrefix(address.String()); err == nil && prefix.Addr().IsGlobalUnicast() {
			all = append(all, prefix.Addr())
		}
	}

	return all
}
