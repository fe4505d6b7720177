package source

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
)

// unsupported returns why a service can't run on this operating system, or "". Ignoring an unsupported
// field could admit more processes than it specifies.
func (c *candidate) unsupported() string {
	if system.Linux {
		return ""
	}
	d := c.Definition
	udp := d.Protocol == catalog.ProtocolUDP ||
		slices.ContainsFunc(d.Ports, func(p catalog.DefinitionPort) bool { return p.Protocol == catalog.ProtocolUDP }) ||
		slices.ContainsFunc(d.Upstreams, func(u catalog.Upstream) bool { return u.Protocol == catalog.ProtocolUDP })
	for _, f := range []struct {
		what string
		set  bool
	}{
		{"workload", d.Workload != catalog.Workload{} || c.Workload != nil},
		{"protect", d.Protect},
		{"adoptable", d.Adoptable},
		{"preserve_caller_address", d.PreservesCallerAddress()},
		{"certificate", d.Certificate != nil},
		{"gateway", d.Gateway != nil},
		{"mesh_gateway", d.MeshGateway != nil},
		{"forward_proxy", d.ForwardProxy != nil},
		{"egress_ports", len(d.EgressPorts) > 0},
		{"UDP", udp},
		{"local_socket", slices.ContainsFunc(d.Upstreams, func(u catalog.Upstream) bool { return u.LocalSocket != "" })},
	} {
		if f.set {
			return system.NeedsLinux(f.what).Error() + ": remove it"
		}
	}
	return ""
}
