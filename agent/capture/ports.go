package capture

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
)

// PortRange is an inclusive range of ports.
type PortRange struct{ First, Last uint16 }

// Contains reports whether port is in the range.
func (r PortRange) Contains(port uint16) bool { return r.First <= port && port <= r.Last }

// CallerPorts returns the loopback ports to which captured connections can be redirected.
func (c Config) CallerPorts() PortRange {
	return PortRange{First: c.firstPort(), Last: c.firstPort() + (maxCallers - 1)}
}

// assignPorts gives each caller its port from before, or else the next port in round-robin order, and
// returns the new round-robin position, as an offset from the first port. The kernel and the proxy see a change at
// different times, so reusing a port immediately could give one service's connections another service's identity.
func (d *derivation) assignPorts(before map[string]*Rules, next uint16, lost []uint16) uint16 {
	first, taken := d.Config.firstPort(), map[uint16]bool{}
	for _, r := range before {
		for _, c := range r.Callers {
			taken[c.Port] = true
		}
	}
	for _, def := range d.Services.Definitions {
		for _, p := range def.WithDefaults().Ports {
			lost = append(lost, p.Port)
		}
		if def.ForwardProxy != nil {
			lost = append(lost, def.ForwardProxy.Port)
		}
		for _, u := range def.Upstreams {
			lost = append(lost, u.LocalPort)
		}
	}
	usable := func(port uint16) bool {
		return port >= first && port-first < maxCallers && d.excluded[port] == "" && !slices.Contains(lost, port)
	}
	for _, name := range slices.Sorted(maps.Keys(d.networks)) {
		r := d.networks[name]
		listening := sync.OnceValue(func() []procnet.Socket {
			all, _ := netns.In(r.Network, procnet.Scan) // a port that turns out to be taken is reported as lost later
			return all
		})
		for i := range r.Callers {
			c := &r.Callers[i]
			if port := before[name].portOf(*c); usable(port) {
				c.Port = port
				continue
			}
			for tries := 0; c.Port == 0 && tries < maxCallers; tries++ {
				port := first + next%maxCallers
				next = (next + 1) % maxCallers
				if usable(port) && !taken[port] && !slices.ContainsFunc(listening(), func(s procnet.Socket) bool { return s.Address.Port() == port }) {
					c.Port, taken[port] = port, true
				}
			}
			if c.Port == 0 {
				d.report(Problem{Service: c.Service, Text: fmt.Sprintf("%s is not captured: all %d ports starting at %d are in use", c.Service.Short(), maxCallers, first)})
				r.Refused = append(r.Refused, *c)
			}
		}
		r.Callers = slices.DeleteFunc(r.Callers, func(c Caller) bool { return c.Port == 0 })
	}
	return next
}

// portOf returns the caller's port, or 0 for a new caller. r may be nil.
func (r *Rules) portOf(c Caller) uint16 {
	if r != nil {
		for _, o := range r.Callers {
			if o.Service == c.Service && o.Match == c.Match {
				return o.Port
			}
		}
	}
	return 0
}
