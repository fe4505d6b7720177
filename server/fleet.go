package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rpc"
)

// propagationInterval is how often the other servers are polled for their proxies' progress while a client is waiting.
const propagationInterval = 250 * time.Millisecond

// manyPending is the number of pending proxies above which a waiting client only polls. Counting all proxies again after each one's
// report would take quadratic time, and delay the reports.
const manyPending = 100

// fleet implements api.Fleet across all servers. An unresponsive server delays a call by at most a second.
type fleet struct {
	rpc   *rpc.Server
	alone func() bool
}

var _ api.Fleet = fleet{}

func (f fleet) ask(req rpc.FleetRequest) rpc.Fleet { return f.rpc.AskFleet(context.Background(), req) }

// Propagation implements api.Fleet.
func (f fleet) Propagation(at catalog.Position, services []catalog.Name) (client.Propagation, <-chan struct{}) {
	changed := f.rpc.FleetChanged()
	poll := !f.alone()
	progress, unasked := f.rpc.Propagation(context.Background(), at, services)
	out := client.Propagation{Position: at, Done: len(unasked) == 0, Unasked: unasked, Warnings: describeShutDown(progress)}
	pending := 0
	for _, r := range progress {
		pending += r.Proxies - r.Applied
		out.Services = append(out.Services, client.RolloutService{Service: r.Service.Short(), Applied: r.Applied, Total: r.Proxies})
		out.Done = out.Done && r.Applied == r.Proxies && !r.Uncertain
		poll = poll || r.Uncertain || len(r.Rejected)+len(r.Sighted) > 0 // these end without an event
		out.Mismatched = append(out.Mismatched, describeRejected(r.Rejected)...)
		for _, node := range r.Sighted {
			out.Mismatched = append(out.Mismatched, "node "+node+": its host has booted and receives calls, but hasn't reconnected yet")
		}
		out.Pending = append(append(out.Pending, r.Pending...), r.Sighted...)
		for _, host := range r.Rejected {
			out.Pending = append(out.Pending, host.Node)
		}
		out.Uncertain = out.Uncertain || r.Uncertain
		out.Closed += r.Closed
		for _, p := range r.Refusals {
			out.Refused = append(out.Refused, fmt.Sprintf("proxy %s on node %s: %s", p.ID, p.Node, p.Refused))
		}
		for _, p := range r.Mismatches {
			out.Mismatched = append(out.Mismatched, fmt.Sprintf("proxy %s on node %s: %s", p.ID, p.Node, p.Mismatch))
		}
	}
	slices.Sort(out.Pending)
	out.Pending = slices.Compact(out.Pending)
	slices.Sort(out.Mismatched)
	out.Mismatched = slices.Compact(out.Mismatched) // a proxy can serve several of the services
	if pending > manyPending {
		return out, orNextPoll(nil)
	}
	if poll {
		changed = orNextPoll(changed)
	}
	return out, changed
}

// describeShutDown warns about hosts that have shut down. The servers can't tell whether such a host is off or has booted behind a
// partition, and waiting for it would fail every change after scaling in.
func describeShutDown(progress []rpc.Propagation) []string {
	const maxNamed = 10

	var nodes []string
	for _, service := range progress {
		nodes = append(nodes, service.ShutDown...)
	}

	if len(nodes) == 0 {
		return nil
	}

	slices.Sort(nodes)
	names := abbrev.List(slices.Compact(nodes), maxNamed)

	return []string{
		"the change is not confirmed on nodes that have shut down: " + names +
			"; a host that has booted since then uses its old configuration until it reaches the servers",
	}
}

// orNextPoll returns a channel that is closed when here is, or after propagationInterval.
func orNextPoll(here <-chan struct{}) <-chan struct{} {
	either := make(chan struct{})
	timer := time.NewTimer(propagationInterval)
	go func() {
		defer close(either)
		defer timer.Stop()
		select {
		case <-here:
		case <-timer.C:
		}
	}()
	return either
}

// Callers implements api.Fleet.
func (f fleet) Callers(services []catalog.Name) []catalog.Name {
	return f.ask(rpc.FleetRequest{Callers: services}).Callers()
}

// UnknownUpstreams implements api.Fleet.
func (f fleet) UnknownUpstreams() map[catalog.Name][]catalog.Name {
	return f.ask(rpc.FleetRequest{UnknownUpstreams: true}).UnknownUpstreams()
}

// Held implements api.Fleet.
func (f fleet) Held() []string { return f.ask(rpc.FleetRequest{Held: true}).Held() }

// Release implements api.Fleet.
func (f fleet) Release() { f.ask(rpc.FleetRequest{Release: true}) }

// Proxies implements api.Fleet.
func (f fleet) Proxies() []client.ProxyStatus {
	proxies := f.ask(rpc.FleetRequest{Proxies: true}).Proxies()
	out := make([]client.ProxyStatus, 0, len(proxies))
	for _, p := range proxies {
		out = append(out, client.ProxyStatus{
			Node: p.Node, Proxy: p.ID, Position: p.Position, Refused: p.Refused, Closed: p.Closed,
			Mismatch: p.Mismatch, Behind: p.Behind, HostChecks: p.HostChecks,
		})
	}
	return slices.Clip(out)
}
