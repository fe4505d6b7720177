package nomad

import (
	"net"
	"strconv"
)

// published maps the ports in the network of a service's tasks to where they are published on the host.
func (p placement) published(tasks []task) map[uint16]string {
	if networks := p.group().Networks; len(networks) == 0 || networks[0].Mode == "" || networks[0].Mode == "host" {
		if len(tasks) == 0 {
			return nil
		}
		return p.container(tasks[0]).Published // the engine publishes only the ports that the task lists
	}
	all := map[uint16]string{}
	for _, port := range p.AllocatedResources.Shared.Ports {
		inner := port.Value
		if port.To > 0 {
			inner = port.To
		}
		all[uint16(inner)] = net.JoinHostPort(port.HostIP, strconv.Itoa(port.Value)) //nolint:gosec // a port
	}
	return all
}
