package main

import (
	"fmt"

	"github.com/meshd/meshd/tests/bench/agents"
)

// The usual size. The large one has ten times as much of everything, on the same number of hosts.
const (
	usualServices      = 200
	usualLocalServices = 50
	usualRoutes        = 40
	// perService is the number of instances of a service, and of services that it may call.
	perService = 5
	hosts      = 100
	largeScale = 10
)

// smallHost runs the same number of instances at both sizes, so that an operation on it concerns the same amount of data.
const smallHost = hosts - 1

func (w *world) services() int      { return usualServices * w.Scale }
func (w *world) localServices() int { return usualLocalServices * w.Scale }

func (w *world) size() agents.Size {
	return agents.Size{
		Agents: hosts, Services: w.services(), Instances: perService * w.services(), Intentions: perService * w.services(),
		Upstreams: 10, OnLastHost: perService * usualServices / hosts,
	}
}

// service and callee return the same names as package agents.
func (w *world) service(i int) string { return fmt.Sprintf("svc-%05d", i%w.services()) }

func (w *world) callee(i, n int) string { return w.service(i + 1 + n*n) }

// instancesOn returns the instances of a simulated host.
func (w *world) instancesOn(host int) []agents.Instance {
	return agents.NewMesh(w.size(), nil, nil).Instances(host)
}

// localAddress is where the application of one of the measured host's services listens.
func localAddress(i int) string { return fmt.Sprintf("127.1.%d.%d", i/250, 1+i%250) }

// names returns the variables that rows use for resources.
func (w *world) names() map[string]string {
	const subject = 27 // far enough from 0 that its callers have the same names at both sizes

	onSmallHost := w.instancesOn(smallHost)
	replaced := onSmallHost[len(onSmallHost)-1]
	instance := w.instancesOn(subject)[0]

	return map[string]string{
		// $src may call $svc, and $stranger has no intention for it. All three also run on the measured host.
		"svc": w.service(subject), "src": w.service(subject - 1), "stranger": w.service(subject - 3),
		// $instance is an instance of $svc, on $host.
		"instance": instance.ID, "host": instance.Node,
		// $last is the last service of a list.
		"last": w.service(w.services() - 1),
		// $node is the small host, where replaceInstance replaces an instance of $replaced.
		"node": replaced.Node, "replaced": replaced.Service, "replacedID": replaced.ID,
	}
}
