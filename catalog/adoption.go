package catalog

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
)

// maxAdoptedAddresses and maxAdoptionNames bound the lists of an Adoption.
const (
	maxAdoptedAddresses = 1024
	maxAdoptionNames    = 64
)

// A Stage is how far a running service has been moved into the mesh.
type Stage string

// The stages, in order.
const (
	// StageSeen leaves all calls direct, and reports them.
	StageSeen Stage = "seen"
	// StageRouted sends a captured caller through the mesh if an intention matches it.
	StageRouted Stage = "routed"
	// StageEnforced sends all captured callers through the mesh, which denies them by default.
	StageEnforced Stage = "enforced"
	// StageClosed also refuses direct connections.
	StageClosed Stage = "closed"
)

// Stages returns all stages, in order.
func Stages() []Stage {
	return []Stage{StageSeen, StageRouted, StageEnforced, StageClosed}
}

// AtLeast reports whether s is other or a later stage. The empty stage precedes all others.
func (s Stage) AtLeast(other Stage) bool {
	return slices.Index(Stages(), s) >= slices.Index(Stages(), other)
}

// An Adoption sets the stage of the service with the same name. It affects only instances whose Definition is Adoptable.
type Adoption struct {
	Name string `json:"name"`
	// Namespace is DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	Stage     Stage  `json:"stage" keyword:"lower"`
	// Addresses are captured from StageRouted on, even while their instances are down.
	Addresses []AdoptedAddress `json:"addresses,omitempty"`
	// OpenPorts names the ports that accept direct connections even at StageClosed.
	OpenPorts []string `json:"open_ports,omitempty"`
	// Gateways are the ingress gateways that may relay their clients' addresses, as NAME or NAMESPACE/NAME. A bare name is in
	// the service's namespace.
	Gateways []string `json:"gateways,omitempty"`
	// PreserveDialedAddress makes proxies connect to the application at the entry of Addresses that the caller dialed, instead of the
	// address in the service's definition.
	PreserveDialedAddress bool `json:"preserve_dialed_address,omitzero"`
	// FloatingIPs are the IP addresses in Addresses that move between hosts. Calls to one fail while no instance has it.
	FloatingIPs []string `json:"floating_ips,omitempty"`
}

// An AdoptedAddress is a real address at which existing callers reach one port of a service.
type AdoptedAddress struct {
	// Address is the IP address and port that callers connect to.
	Address string `json:"address"`
	// Node runs the instance.
	Node string `json:"node"`
	// Instance is the instance's ID. It defaults to the service's name.
	Instance string `json:"instance,omitempty"`
	// Port is the name of the service's port. It defaults to the default port.
	Port string `json:"port,omitempty"`
}

// Ref returns the name of the adopted service with its namespace resolved.
func (a Adoption) Ref() Name {
	return Name{Namespace: cmp.Or(a.Namespace, DefaultNamespace), Name: a.Name}
}

// HasIP reports whether an entry of Addresses has the IP address.
func (a Adoption) HasIP(ip netip.Addr) bool {
	return slices.ContainsFunc(a.Addresses, func(entry AdoptedAddress) bool {
		address, err := netip.ParseAddrPort(entry.Address)
		return err == nil && address.Addr() == ip
	})
}

// Floats reports whether FloatingIPs lists the IP address.
func (a Adoption) Floats(ip netip.Addr) bool {
	return slices.ContainsFunc(a.FloatingIPs, func(text string) bool {
		listed, err := netip.ParseAddr(text)
		return err == nil && listed == ip
	})
}

// GatewayNames returns the valid entries of Gateways, with their namespaces resolved.
func (a Adoption) GatewayNames() []Name {
	var names []Name
	for _, text := range a.Gateways {
		if name, err := a.parseGateway(text); err == nil {
			names = append(names, name)
		}
	}
	return names
}

func (a Adoption) parseGateway(text string) (Name, error) {
	if CheckLabel(text) == nil {
		return Name{Namespace: a.Ref().Namespace, Name: text}, nil
	}
	return ParseName(text)
}

// Descriptions returns each field's Markdown reference text, keyed by JSON path. The empty path describes the kind.
func (Adoption) Descriptions() map[string]string {
	return map[string]string{
		"": "Sets how far a running service has been moved into the mesh. " +
			"It affects only instances whose definition sets `adoptable`, and never allows a call.",
		"name":      "The name of the service.",
		"namespace": "The namespace of the service.",
		"stage": "`seen` reports direct calls. `routed` sends captured callers through the mesh if an intention matches. " +
			"`enforced` sends all captured callers through the mesh. `closed` also refuses direct connections.",
		"addresses":               "The real addresses that callers use. Redirecting an address requires `write` access to all services.",
		"addresses.address":       "The IP address and port, such as `10.0.1.17:3306`.",
		"addresses.node":          "The node that runs the instance.",
		"addresses.instance":      "The ID of the instance. Defaults to the name of the service.",
		"addresses.port":          "The name of the service's port. Defaults to the default port.",
		"open_ports":              "The names of the ports that accept direct connections even at the `closed` stage.",
		"gateways":                "The ingress gateways that may pass their clients' addresses to the service.",
		"preserve_dialed_address": "Whether the application sees the address that the caller dialed, instead of localhost.",
		"floating_ips": "The IP addresses in `addresses` that move between hosts. " +
			"Calls to one fail while no instance has it.",
	}
}

// Validate reports every problem with the spec; see FieldErrors.
func (a Adoption) Validate() error {
	var p Problems
	p.serviceName("name", a.Name)
	p.namespace(a.Namespace)

	if !slices.Contains(Stages(), a.Stage) {
		p.Add("stage", "unknown stage %q: must be seen, routed, enforced or closed", a.Stage)
	}

	p.atMost(maxAdoptedAddresses, "addresses", len(a.Addresses), "addresses")
	listed := map[netip.AddrPort]bool{}
	for i, address := range a.Addresses {
		address.validate(&p, fmt.Sprintf("addresses[%d]", i), listed)
	}

	a.validateFloatingIPs(&p, listed)

	p.atMost(maxAdoptionNames, "open_ports", len(a.OpenPorts), "ports")
	for i, port := range a.OpenPorts {
		p.label(fmt.Sprintf("open_ports[%d]", i), port)
	}

	p.atMost(maxAdoptionNames, "gateways", len(a.Gateways), "gateways")
	for i, gateway := range a.Gateways {
		_, err := a.parseGateway(gateway)
		p.Under(fmt.Sprintf("gateways[%d]", i), err)
	}

	return p.Err()
}

func (a Adoption) validateFloatingIPs(p *Problems, addresses map[netip.AddrPort]bool) {
	adopted, seen := map[netip.Addr]bool{}, map[netip.Addr]bool{}
	for address := range addresses {
		adopted[address.Addr()] = true
	}

	for i, text := range a.FloatingIPs {
		path := fmt.Sprintf("floating_ips[%d]", i)
		ip, err := netip.ParseAddr(text)

		switch {
		case err != nil:
			p.Add(path, "invalid IP address %q: must have no port or prefix length, such as \"10.0.1.100\"", text)
		case !adopted[ip]:
			p.Add(path, "%q is not among the adoption's addresses: add it there, or remove it here", text)
		case seen[ip]:
			p.Add(path, "%q is listed twice: remove one", text)
		}
		seen[ip] = true
	}
}

func (a AdoptedAddress) validate(p *Problems, path string, listed map[netip.AddrPort]bool) {
	address, err := netip.ParseAddrPort(a.Address)
	ip := address.Addr()

	switch {
	case err != nil || address.Port() == 0:
		p.Add(path+".address", "invalid address %q: use an IP address and a port, such as \"10.0.1.17:3306\"", a.Address)
	case !ip.IsGlobalUnicast() || ip.Is4In6() || ip.Zone() != "":
		p.Add(path+".address", "%q cannot be captured: use the address that other hosts connect to", a.Address)
	case listed[address]:
		p.Add(path+".address", "%q is listed twice: remove one", a.Address)
	}
	listed[address] = true

	p.label(path+".node", a.Node)
	if a.Instance != "" {
		p.instanceID(path+".instance", a.Instance)
	}
	if a.Port != "" {
		p.label(path+".port", a.Port)
	}
}

// ProblemBypass means that a service's port is used, or can be used, outside the mesh.
const ProblemBypass ProblemCode = "bypass"

// ProblemAdoptedAddress means that no instance has an adopted address, or that several do. Its subject is the IP address.
const ProblemAdoptedAddress ProblemCode = "adopted_address"

// ProblemKindVacant is the ProblemAdoptedAddress of a floating address that no instance has, so that calls fail.
const ProblemKindVacant ProblemKind = "vacant"
