package nomad

import (
	"cmp"
	"net"
	"strconv"
	"strings"
)

// innerPort returns the number that a task listens on for a port.
func innerPort(p port, inHost bool) uint16 {
	if !inHost && p.To > 0 {
		return portNumber(p.To)
	}
	return portNumber(p.Value)
}

// portNumber returns n, or 0 if it is not a port.
func portNumber(n int) uint16 {
	if n < 0 || n > 65535 {
		return 0
	}
	return uint16(n)
}

// inHost reports whether the group has no network of its own.
func (a allocation) inHost() bool {
	networks := a.group().Networks
	return len(networks) == 0 || cmp.Or(networks[0].Mode, "host") == "host"
}

// innerPorts returns the numbers that the tasks listen on, by port label.
func (a allocation) innerPorts() map[string]uint16 {
	ports := map[string]uint16{}
	for _, p := range a.AllocatedResources.Shared.Ports {
		ports[p.Label] = innerPort(p, a.inHost())
	}
	return ports
}

// interpolate replaces the variables in a setting of a Connect service. A stock job can use more of them than expander knows, such as
// those of the node. Unknown variables remain, as in Nomad.
func (a allocation) interpolate(text string) string {
	if !strings.Contains(text, "${") {
		return text
	}
	return variable.ReplaceAllStringFunc(a.expander("", a.innerPorts())(text), func(reference string) string {
		if value, ok := a.lookup(reference[2 : len(reference)-1]); ok {
			return value
		}
		return reference
	})
}

func (a allocation) lookup(name string) (value string, ok bool) {
	node := cmp.Or(a.node, &clientNode{})
	if key, is := strings.CutPrefix(name, "attr."); is {
		value, ok = node.Attributes[key]
		return value, ok
	}
	if key, is := strings.CutPrefix(name, "meta."); is {
		value, ok = node.Meta[key]
		return value, ok
	}
	known := map[string]string{
		"node.unique.id": node.ID, "node.unique.name": node.Name, "node.datacenter": node.Datacenter, "node.class": node.NodeClass,
		"node.pool": node.NodePool, "node.region": a.Job.Region, "NOMAD_DC": node.Datacenter, "NOMAD_REGION": a.Job.Region, "NOMAD_ALLOC_NAME": a.Name,
	}
	for _, p := range a.AllocatedResources.Shared.Ports {
		label, number := strings.ReplaceAll(p.Label, "-", "_"), strconv.Itoa(p.Value)
		address, inner := net.JoinHostPort(p.HostIP, number), strconv.Itoa(int(innerPort(p, a.inHost())))
		for kind, text := range map[string]string{
			"IP": p.HostIP, "HOST_IP": p.HostIP, "HOST_PORT": number, "ADDR": address, "HOST_ADDR": address, "PORT": inner, "ALLOC_PORT": inner,
		} {
			known["NOMAD_"+kind+"_"+label] = text
		}
	}
	value, ok = known[name]
	return value, ok
}
