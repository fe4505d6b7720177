package nomad

import (
	"net/netip"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// The parts of the IDs that Nomad uses in Consul.
const (
	ServicePrefix = "_nomad-task-"
	CheckPrefix   = "_nomad-check-"
	SidecarSuffix = "-sidecar-proxy"
)

// IsAgentID reports whether a Consul service ID is one under which a Nomad server or client registers itself.
func IsAgentID(id string) bool {
	return strings.HasPrefix(id, "_nomad-server-") || strings.HasPrefix(id, "_nomad-client-")
}

// ServiceID returns the ID under which Nomad registers a group's service in Consul. name and portLabel must be interpolated.
func ServiceID(allocation, group, name, portLabel string) string {
	return ServicePrefix + allocation + "-group-" + group + "-" + name + "-" + portLabel
}

// CheckNames assigns the mesh's names to the checks of one service. The job and Nomad's registration list the same checks, so both
// lead to the same names.
type CheckNames map[string]int

// Next returns a valid, unique name for the next check. Nomad runs a script check itself, and registers it as a TTL check.
func (seen CheckNames) Next(name string, script bool) string {
	if script {
		name += " (script)"
	}
	for base := name; seen[name] > 0; {
		seen[base]++
		name = base + " (" + strconv.Itoa(seen[base]) + ")"
	}
	seen[name]++
	if !consul.IsCheckName(name) {
		return consul.CheckName("check:" + name)
	}
	return name
}

// Address returns the address that the upstream listens on. It is invalid if local_bind_address is.
func (u Upstream) Address() netip.Addr { return parseAddress(u.LocalBindAddress) }

// Address returns the address that the application listens on. It is invalid if local_service_address is.
func (p Proxy) Address() netip.Addr { return parseAddress(p.LocalServiceAddress) }

// parseAddress parses an address in a group's network, where the default and a wildcard mean loopback.
func parseAddress(text string) netip.Addr {
	ip, _ := netip.ParseAddr(text)
	if text == "" || strings.EqualFold(text, "localhost") || ip.IsUnspecified() {
		return netip.MustParseAddr(catalog.DefaultAddress)
	}
	return ip
}
