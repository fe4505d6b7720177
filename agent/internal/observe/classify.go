package observe

import (
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/proxy"
)

// sessionUnit stands for all login sessions, each of which has a scope with a new name.
const sessionUnit = "session.scope"

// socketOwner is the kernel's description of a workload.
type socketOwner struct{ user, cgroup uint32 }

// classify returns the call that a connection belongs to. It reports false for connections that aren't recorded.
func (h *host) classify(a attempt) (call, bool) {
	local := a.hook == hookInput || h.isLocal(a.to.Addr())

	switch {
	case !h.discover && (!local || h.ports[a.to.Port()].protection == nil):
		return call{}, false
	case h.isMeshAddress(a.to), local && !h.isApplicationPort(a.to.Port()):
		return call{}, false
	case a.hook == hookOutput:
		return h.classifyOutbound(a, local)
	default:
		c := h.callFromNetwork(a)
		return c, !c.Inbound || a.hook == hookInput
	}
}

// callFromNetwork returns the call of a connection that comes from a container or from another host.
func (h *host) callFromNetwork(a attempt) call {
	if container, ok := h.containers[a.from.Addr()]; ok {
		return call{Caller: workload{Container: container.Container}, Destination: a.to}
	}

	return call{Inbound: true, Source: a.from.Addr(), Destination: a.to}
}

func (h *host) classifyOutbound(a attempt, local bool) (call, bool) {
	caller := h.workload(a.user, a.cgroup)
	outbound := call{Caller: caller, Destination: a.to}
	toContainer := h.isContainer(a.to.Addr())

	switch {
	case h.isMeshProcess(a.user, a.cgroup):
		return call{}, false
	case len(h.Capture) > 0 && a.redirected.Addr().IsLoopback() && a.redirected.Port() != a.to.Port():
		outbound.Captured = true
	case h.isVirtual(a.to.Addr()):
		return call{}, false // the kernel refuses it
	case a.from.Addr().IsLoopback() != a.to.Addr().IsLoopback():
		return call{}, false // the proxy is preserving a caller's address
	case (local || toContainer) && h.resemblesAgent(a):
		return call{}, false // a health check or the proxy, if meshd doesn't run in its own units
	case toContainer && caller == workload{Unit: "docker.service"}:
		return call{}, false // docker-proxy is relaying a connection that was already counted
	}

	return outbound, true
}

// resemblesAgent reports whether nothing distinguishes a caller from the agent. Old kernels and partial mounts don't reveal cgroups.
func (h *host) resemblesAgent(a attempt) bool {
	path := h.cgroups.path(a.cgroup)
	return a.user == h.agentUser && (path == "" || path == h.cgroups.own())
}

// isUnexpected reports whether a connection may belong to a listener or a container that is newer than the snapshot.
func (h *host) isUnexpected(a attempt) bool {
	switch a.hook {
	case hookAccepted, hookClosing:
		return false
	case hookForward:
		return !h.isContainer(a.from.Addr())
	default:
		return h.hasNoListener(a)
	}
}

// hasNoListener reports whether a SYN is for a local port on which nothing listens.
func (h *host) hasNoListener(a attempt) bool {
	return (a.hook == hookInput || h.isLocal(a.to.Addr())) && len(h.listeners[a.to.Port()]) == 0
}

// callToUnusedPort returns the call of a SYN that classify rejects, if that is because its port has no listener.
func (h *host) callToUnusedPort(a attempt) (call, bool) {
	switch {
	case !h.hasNoListener(a):
		return call{}, false
	case a.hook == hookOutput:
		return call{Caller: h.workload(a.user, a.cgroup), Destination: a.to}, true
	default:
		return h.callFromNetwork(a), true
	}
}

// isApplicationPort reports whether calls to a local port matter. That excludes port scans, upstreams and private loopback ports.
func (h *host) isApplicationPort(port uint16) bool {
	if _, defined := h.ports[port]; defined {
		return true
	}

	return slices.ContainsFunc(h.listeners[port], func(l listener) bool {
		return !l.local.Addr().IsLoopback() && !h.isMeshProcess(l.user, l.cgroup)
	})
}

func (h *host) isMeshAddress(address netip.AddrPort) bool {
	return slices.Contains(h.MeshPorts, address.Port()) || slices.ContainsFunc(h.MeshAddresses, func(own netip.AddrPort) bool {
		return own == address || covers(own, address) && h.isLocal(address.Addr())
	})
}

func (h *host) isMeshProcess(user, cgroup uint32) bool {
	switch h.workload(user, cgroup).Unit {
	case "meshd-agent.service", "meshd-server.service", "mesh-proxy.service":
		return true
	default:
		return user != 0 && user == h.ProxyUser
	}
}

func (h *host) isVirtual(address netip.Addr) bool {
	return len(h.Capture) > 0 && within(h.Capture[0].Ranges, address) && !h.isExcluded(address)
}

func (h *host) isExcluded(address netip.Addr) bool {
	return len(h.Capture) > 0 && within(h.Capture[0].ExcludedAddresses, address)
}

func within(networks []netip.Prefix, address netip.Addr) bool {
	return slices.ContainsFunc(networks, func(network netip.Prefix) bool { return network.Contains(address) })
}

// awaitsIdentity reports whether a SYN to a closed port can't have been refused, although it wasn't redirected. Capture
// drops a shared user's SYNs from a new cgroup until the agent has seen it, and then redirects the retransmission.
func (h *host) awaitsIdentity(syn attempt) bool {
	if syn.hook != hookOutput || len(h.Capture) == 0 || !slices.Contains(h.Capture[0].Units.SharedUsers, syn.user) {
		return false
	}

	closed := h.isLocal(syn.to.Addr()) && h.ports[syn.to.Port()].closed(syn.at)

	return closed && slices.Contains(h.Capture[0].Held, syn.to)
}

// refuses reports whether port protection rejected an inbound call at the given time.
func (h *host) refuses(c call, at time.Time) bool {
	return c.Inbound && h.ports[c.Destination.Port()].closed(at) && !h.isExcluded(c.Source)
}

func (p servicePort) closed(at time.Time) bool {
	return p.protection != nil && !at.Before(p.protection.Permissive)
}

// workload returns the owner of a socket in the host's network.
func (h *host) workload(user, cgroup uint32) workload {
	if known, ok := h.workloads[socketOwner{user, cgroup}]; ok {
		return known
	}

	path := h.cgroups.path(cgroup)
	found := workload{User: user, Unit: unitOf(path)}

	process := proxy.Process{Cgroups: []string{":" + path}}
	for _, group := range h.Groups {
		if group.Container != "" && (proxy.Workload{Cgroups: group.Cgroups}).Admits(process) {
			found = workload{Container: group.Container}
		}
	}

	h.workloads[socketOwner{user, cgroup}] = found

	return found
}

// unitOf returns the systemd unit that a cgroup belongs to, or "".
func unitOf(path string) string {
	unit := proxy.Process{Cgroups: []string{":" + path}}.Unit()

	switch {
	case strings.HasPrefix(unit, "session-") && strings.HasSuffix(unit, ".scope"):
		return sessionUnit
	case strings.Contains(unit, "."):
		return strings.TrimPrefix(unit, "_") // systemd escapes names that could be mistaken for a controller's files
	default:
		return ""
	}
}
