package source

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// callerAddress applies the labels that pass the caller's address to the application. It runs once all ports are known.
func (r *reader) callerAddress(l Labels) {
	r.ingressFromLocalhost(l)
	for _, d := range r.selectPorts(l, "proxy_protocol") {
		d.ProxyProtocol = true
	}
	preserved := r.selectPorts(l, "preserve_caller_address")
	for _, d := range preserved {
		d.PreserveCallerAddress = true
	}
	switch address, err := netip.ParseAddr(r.Definition.Address); {
	case len(preserved) == 0:
	case r.Network.Name() != "":
		r.fail("works only in the host's network, but this workload has its own: use host networking, or set %sproxy_protocol if the application supports it", Prefix)
	case err == nil && !address.IsLoopback(): // Nomad's address for the port
		r.fail("requires a loopback address, but the application's address is %s: add %saddress=%s, and have the application listen there too",
			address, Prefix, catalog.DefaultAddress)
	}
}

// ingressFromLocalhost applies the label of that name. Its value is true for all ports but UDP ports, or a list of port names.
func (r *reader) ingressFromLocalhost(l Labels) {
	r.key = "ingress_from_localhost"

	value, present := l[r.key]
	if !present || l.Off(r.key) {
		return
	}

	d := &r.Definition
	if all, _ := strconv.ParseBool(value); all {
		if d.Port == 0 && len(d.Ports) == 0 {
			r.fail("has no effect on a service without a port: remove the label")
		}

		d.IngressFromLocalhost = len(d.Ports) == 0
		for i := range d.Ports {
			d.Ports[i].IngressFromLocalhost = d.Ports[i].Protocol != catalog.ProtocolUDP
		}

		return
	}

	for name := range strings.SplitSeq(value, ",") {
		if port := r.namedPort(strings.TrimSpace(name)); port != nil {
			port.IngressFromLocalhost = true
		}
	}
}

// namedPort returns a port that the current label lists. If there is none, it records a problem and returns nil.
func (r *reader) namedPort(name string) *catalog.DefinitionPort {
	i := slices.IndexFunc(r.Definition.Ports, func(p catalog.DefinitionPort) bool { return p.Name == name })
	if i < 0 {
		r.fail("invalid value %q: must be true, false, or the name of a port that is set with %sport.NAME", name, Prefix)
		return nil
	}

	return &r.Definition.Ports[i]
}

// selectPorts returns the settings of the TCP ports that a label selects. Its value is true for all of them, or a list of port names.
func (r *reader) selectPorts(l Labels, key string) (selected []*catalog.Delivery) {
	r.key = key
	value, present := l[key]
	if !present || l.Off(key) {
		return nil
	}
	d := &r.Definition
	if all, _ := strconv.ParseBool(value); all {
		if len(d.Ports) == 0 && d.Protocol == catalog.ProtocolTCP {
			selected = append(selected, &d.Delivery)
		}
		for i := range d.Ports {
			if d.Ports[i].Protocol == catalog.ProtocolTCP {
				selected = append(selected, &d.Ports[i].Delivery)
			}
		}
		if len(selected) == 0 {
			r.fail("applies only to tcp ports, but there are none: add %sprotocol=tcp, or write a named port as 5432/tcp", Prefix)
		}
		return selected
	}
	for name := range strings.SplitSeq(value, ",") {
		switch port := r.namedPort(strings.TrimSpace(name)); {
		case port == nil:
		case port.Protocol != catalog.ProtocolTCP:
			r.fail("applies only to tcp ports: set %sport.%s=%d/tcp", Prefix, port.Name, port.Port)
		default:
			selected = append(selected, &port.Delivery)
		}
	}
	return selected
}
