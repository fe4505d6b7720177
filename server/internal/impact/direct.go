package impact

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
	"github.com/meshd/meshd/server/state"
)

func (a *analysis) node(name string, old, next *catalog.Node) {
	was, would := orZero(old).Addresses, orZero(next).Addresses

	if loses(would, was) {
		a.scope.adoptions = true
		a.scope.redirected = append(a.scope.redirected, name)
	}
	if next != nil && loses(was, would) {
		a.scope.adoptions = true
	}
}

func (a *analysis) adoption(service catalog.Name, old, next *catalog.Adoption) {
	was, would := orZero(old), orZero(next)
	a.scope.adoptions = true

	if !a.may(acl.Read, acl.Service, service) {
		return
	}

	switch name := service.Short(); {
	case was.Stage == catalog.StageClosed && (would.Stage != catalog.StageClosed || loses(would.OpenPorts, was.OpenPorts)):
		a.unprotected(name, "opens ports of %s to direct connections", name)
	case was.Stage.AtLeast(catalog.StageEnforced) && !would.Stage.AtLeast(catalog.StageEnforced):
		a.unprotected(name, "lets callers without an intention connect to %s directly", name)
	}

	if would.Stage.AtLeast(catalog.StageEnforced) && would.Stage.AtLeast(was.Stage) {
		for _, address := range would.Addresses {
			a.scope.redirected = append(a.scope.redirected, address.Node)
		}
	}
}

// affectsDirectCalls reports whether the change can alter the path of a call that hosts observe outside the mesh.
func (a *analysis) affectsDirectCalls() bool {
	return a.scope.adoptions || len(a.scope.access) > 0 && slices.ContainsFunc(state.Adoptions.Keys(a.after), a.scope.access.cover)
}

func (a *analysis) checkDirectCalls(discovery client.Discovery) {
	unobserved := map[string]bool{}

	for _, host := range discovery.Hosts {
		unobserved[host.Node] = host.Unknown != ""
		if host.Unknown != "" && slices.Contains(a.scope.redirected, host.Node) {
			a.doubt("the direct callers are unknown, because %s", directcall.Gap(host))
		}
	}

	if a.scope.adoptions && !a.may(acl.Read, acl.Node, catalog.Name{}) {
		a.doubt("it omits the direct callers on nodes that you may not read")
	}

	for _, call := range discovery.Calls {
		if call.Destination.Service.IsZero() || a.checkDirectCall(call, discovery.Workloads) {
			continue
		}

		// Only a caller's own host knows whether it is captured.
		if call.Source.Node != "" && unobserved[call.Source.Node] && call.Source.Service.IsZero() {
			call.Source.Captured = true
			if a.path(a.before, call, discovery.Workloads).Works() && !a.path(a.after, call, discovery.Workloads).Works() {
				a.addDirectLoss(call, loss{why: "that caller may be captured, and may have no intention"})
			}
		}
	}
}

// checkDirectCall reports whether the change affects a call.
func (a *analysis) checkDirectCall(call client.DirectCall, workloads []client.DiscoveredWorkload) bool {
	before, after := a.path(a.before, call, workloads), a.path(a.after, call, workloads)

	meshPair := call.Source.Service.Short() + " → " + call.Destination.Service.Short()
	finding, named := a.losses[meshPair]

	switch {
	case !before.Works():
		return false
	case before != directcall.Direct && after == directcall.Direct && named:
		finding.Type = client.FindingMayCut
		finding.Text = fmt.Sprintf("this change closes the open connections of %s; its new connections bypass the mesh", meshPair)
		a.losses[meshPair] = finding
	case before != directcall.Direct && named:
	case !after.Works():
		a.addDirectLoss(call, loss{why: after.Reason(), certain: true})
	case before == directcall.Direct && after == directcall.Filtered:
		a.addDirectLoss(call, loss{why: after.Reason()})
	case after == directcall.Meshed && call.To.Addr().IsLoopback(): // its direct connections survive closing
		return false
	case call.Open > 0 && !directcall.Exempt(call) && closes(a.after, call, workloads) && !closes(a.before, call, workloads):
		a.addDirectLoss(call, loss{why: "closing the port ends its direct connections", certain: true})
	default:
		return false
	}

	return true
}

func (a *analysis) addDirectLoss(call client.DirectCall, l loss) {
	finding := client.Finding{
		Source: directcall.Caller(call), Destination: call.Destination.Service.Short(),
		Open: int64(call.Open), Last: a.Now.Add(-call.Idle.Std()).UTC(),
	}
	pair := fmt.Sprintf("%s → %s at %s", finding.Source, finding.Destination, call.To)

	a.addLoss(pair, finding, directcall.Activity(call), l)
}

func (a *analysis) path(s *state.Snapshot, call client.DirectCall, workloads []client.DiscoveredWorkload) directcall.Path {
	adoption, _ := state.Adoptions.Get(s, call.Destination.Service)
	node, _ := state.Nodes.Get(s, call.Destination.Node)

	return directcall.PathOf(call, workloads, directcall.Settings{Adoption: adoption.Value, Node: node.Value, Verdict: a.verdict(s, call)})
}

func (a *analysis) verdict(s *state.Snapshot, call client.DirectCall) directcall.Verdict {
	source, destination, portName := a.identity(call.Source.Service), call.Destination.Service, call.Port

	service, _ := state.Services.Get(s, destination)
	port, ok := service.Value.WithDefaults().Port(portName)
	if ok {
		portName = port.Name
	}

	policy := a.policy(s, destination)
	decision := policy.Decide(intentions.Request{Source: source, Destination: destination, Port: portName, Now: a.Now})
	if decision.Reason == intentions.ReasonNotHTTP && !port.Protocol.Opaque() && policy.MayAllow(source) {
		return directcall.PerRequest
	}

	return directcall.VerdictOf(client.Access{Allowed: decision.Allowed, Reason: string(decision.Reason)})
}

func closes(s *state.Snapshot, call client.DirectCall, workloads []client.DiscoveredWorkload) bool {
	workload, port := directcall.DestinationOf(call, workloads)
	adoption, _ := state.Adoptions.Get(s, call.Destination.Service)

	return directcall.Closes(adoption.Value, workload, port)
}
