package discovery

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// exposure is how a pair's traffic travels. The highest value of a pair's calls counts.
type exposure int

const (
	protected exposure = iota
	unobserved
	direct
)

// A census counts the pairs of a caller and a destination that a reader has selected.
type census struct {
	reader Reader
	// exposures holds the best exposure that the hosts of each running service can confirm.
	exposures map[catalog.Name]exposure
	pairs     map[[2]client.DirectEndpoint]exposure
	called    map[catalog.Name]bool
}

// coverage computes the figure that docs/reference/adoption.md defines.
func (g *Graph) coverage(reader Reader, workloads []client.DiscoveredWorkload) client.Coverage {
	c := census{
		reader: reader, exposures: map[catalog.Name]exposure{},
		pairs: map[[2]client.DirectEndpoint]exposure{}, called: map[catalog.Name]bool{},
	}

	for _, workload := range workloads {
		if !workload.Proposed {
			c.exposures[workload.Service] = max(c.exposures[workload.Service], g.bestExposure(workload))
		}
	}

	for _, pair := range slices.Concat(g.input.Meshed, g.captured) {
		c.addMeshed(pair)
	}

	for i, state := range diagnosis.DirectStates(client.Discovery{Workloads: workloads, Calls: g.calls}) {
		call := g.calls[i]
		destination := g.hosts[call.Destination.Node]

		switch {
		case state == diagnosis.DirectRefused:
		case state == diagnosis.DirectRouted:
			c.addMeshed(Pair{call.Source.Service, call.Destination.Service})
		case !call.Destination.Service.IsZero():
			c.add(call.Source, call.Destination, direct)
		case destination != nil && destination.unknown != "":
			c.add(call.Source, call.Destination, unobserved)
		}
	}

	// An unobserved port may have callers even if none is known.
	for _, workload := range workloads {
		if len(workload.Ports) > 0 && !c.called[workload.Service] && g.bestExposure(workload) == unobserved {
			c.add(client.DirectEndpoint{}, workload.DirectEndpoint, unobserved)
		}
	}

	counts := map[exposure]int{}
	for _, value := range c.pairs {
		counts[value]++
	}

	return client.Coverage{Protected: counts[protected], Direct: counts[direct], Unknown: counts[unobserved]}
}

func (g *Graph) bestExposure(workload client.DiscoveredWorkload) exposure {
	usesUDP := slices.ContainsFunc(workload.Ports, func(port client.DiscoveredPort) bool { return port.UDP })
	if usesUDP || g.hosts[workload.Node].unknown != "" {
		return unobserved
	}
	return protected
}

func (c census) addMeshed(pair Pair) {
	value, running := c.exposures[pair.Destination]
	if running {
		source, destination := client.DirectEndpoint{Service: pair.Source}, client.DirectEndpoint{Service: pair.Destination}
		c.add(source, destination, max(value, c.exposures[pair.Source]))
	}
}

func (c census) add(source, destination client.DirectEndpoint, value exposure) {
	if !c.reader.selects(source) && !c.reader.selects(destination) {
		return
	}

	key := [2]client.DirectEndpoint{party(source), party(destination)}
	c.pairs[key] = max(c.pairs[key], value)
	c.called[destination.Service] = true
}

// party merges the instances of a service. All clients outside the nodes are one party, so a public port doesn't swamp the figure.
func party(endpoint client.DirectEndpoint) client.DirectEndpoint {
	if endpoint.Service.IsZero() {
		return endpoint
	}
	return client.DirectEndpoint{Service: endpoint.Service, Proposed: endpoint.Proposed}
}
