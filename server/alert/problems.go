package alert

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// codeProxyOverloaded is the problem of a proxy that refuses work because it is low on a resource.
const codeProxyOverloaded = "proxy_overloaded"

// hasOverloadedProxy reports whether a proxy at either end of an edge refuses its service's work. Callers see the same reason as for a
// circuit breaker.
func hasOverloadedProxy(s *state.Snapshot, e *edge) bool {
	for _, status := range state.NodeStatuses.All(s) {
		for _, p := range status.Value.Problems {
			if p.Code == codeProxyOverloaded && (p.Service == e.from.key || p.Service == e.to.key) {
				return true
			}
		}
	}

	return false
}

// starvedProxies returns the conditions under which the services' own proxies delay their calls. It skips a service on many nodes, one
// of which may be busy by coincidence.
func (in *inference) starvedProxies(services ...*service) (all []condition) {
	for _, s := range services {
		if nodes := in.nodesOf(s); len(nodes) <= maxNodes {
			for _, node := range nodes {
				all = append(all, is(proxyStarved, node))
			}
		}
	}

	return all
}

// hostFindings returns the findings for a node's own problems. It adds the upstreams that the node reports as missing to missing.
func hostFindings(s *state.Snapshot, g *callGraph, node string, problems []catalog.Problem, missing map[catalog.Name]bool) (all []finding) {
	for i, alert := range diagnosis.Problems(node, problems) {
		f := fact(s, alert)
		problem := problems[i]

		switch {
		case problem.Code == "proxy_capacity" && problem.Kind == "cpu":
			f.explains = []condition{is(proxyStarved, node)}
		case problem.Code == diagnosis.CodeClock:
			f.dueTo = []condition{is(serverClockOff, problem.Subject), is(nodeClocksOff, problem.Subject)}
		case problem.Code == catalog.ProblemRegistration:
			f.explains = rejectedServices(s, node, problem.Service)
		case problem.Code == catalog.ProblemDataLost:
			f.dueTo = append(f.dueTo, lossCauses(g, problem)...)
		case problem.Code != catalog.ProblemPlan:
		case problem.Kind == causes.ProxyHung:
			f.explains, f.dueTo = []condition{is(nodeDown, node)}, nil
		case problem.Kind == causes.UpstreamMissing:
			if upstream, err := catalog.ParseName(problem.Subject); err == nil {
				f.dueTo = append(f.dueTo, is(serviceGone, upstream.String()))
				f.lingers = recoveryTime
				missing[upstream] = true
			}
		}

		all = append(all, f)
	}

	return all
}

// lossCauses returns the conditions at the destination that can keep a host from delivering its connections.
func lossCauses(g *callGraph, loss catalog.Problem) []condition {
	source, err := catalog.ParseName(loss.Service)
	if err != nil { // a crash has no source
		return nil
	}

	for _, e := range g.find(source).dependencies {
		if catalog.WithPeer(e.to.peer, e.to.name.Short()) == loss.Subject {
			return []condition{e.is(callsFail), is(serviceGone, e.to.key)}
		}
	}

	return nil
}

// rejectedServices returns the conditions that a rejected registration explains. If the rejected name is unknown, and
// is a misspelling of a service on the node's list, it also explains why that service is missing.
func rejectedServices(s *state.Snapshot, nodeName, service string) []condition {
	name, err := catalog.ParseName(service)
	if err != nil {
		return nil
	}

	all := []condition{is(notRegistered, service)}

	node, _ := state.Nodes.Get(s, nodeName)
	if node.Value.MayRun(name) || explain.Exists(s, name) {
		return all
	}

	for _, pattern := range node.Value.Services {
		listed, err := catalog.ParseName(pattern)
		if err == nil && listed.Namespace == name.Namespace && catalog.Closest(name.Name, []string{listed.Name}) != "" {
			all = append(all, is(notRegistered, listed.String()))
		}
	}

	return all
}

// missingUpstreams gives the hosts' reports of a missing upstream a common cause. Otherwise, removing one service would raise an alert
// for each host that calls it.
func missingUpstreams(s *state.Snapshot, missing map[catalog.Name]bool) (all []finding) {
	for _, name := range slices.SortedFunc(maps.Keys(missing), catalog.Name.Compare) {
		if explain.ServiceStatus(s, name).Instances > 0 {
			continue
		}

		service := name.String()
		alert := identified(client.Alert{
			Code: "service_empty", Severity: client.FactWarn, Service: service, Summary: "service " + name.Short() + " has no instances",
			Cause: "it is not registered, but other services have it as an upstream", Remedy: "start the service, or correct or remove those upstreams",
		})
		all = append(all, finding{
			Alert: alert, certainty: minor, dueTo: []condition{is(notRegistered, service)},
			explains: []condition{is(serviceGone, service), is(serviceDown, service)},
		})
	}

	return all
}

// withExclusions replaces or adds service_empty for each service that has only excluded instances.
func withExclusions(s *state.Snapshot, all []finding) []finding {
	for name := range state.ServiceOwners.All(s) {
		if alert, excluded := explain.OnlyExcluded(s, name); excluded {
			alert = identified(alert)
			all = slices.DeleteFunc(all, func(f finding) bool { return f.ID == alert.ID })
			all = append(all, finding{Alert: alert, explains: []condition{is(serviceGone, alert.Service), is(serviceDown, alert.Service)}})
		}
	}

	return all
}

// connectFailure returns why a host can't connect to an instance, or "" for any other problem.
func connectFailure(p catalog.Problem) flow.Failure {
	if p.Code != catalog.ProblemUnreachable {
		return ""
	}

	return flow.Failure(p.Kind)
}
