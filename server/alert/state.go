package alert

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// An instance may be unhealthy for restartTime, or for startTime after its registration, before its service counts as degraded.
const restartTime, startTime = 10 * time.Second, 20 * time.Second

// inState returns findings about nodes, services, and intentions.
func inState(s *state.Snapshot, g *callGraph, changes changeLog, now time.Time) (all []finding) {
	var f diagnosis.Findings
	var ofHosts []finding
	var ofGateways []catalog.Problem
	missing := map[catalog.Name]bool{}

	for name := range state.Nodes.All(s) {
		node := explain.NodeStatus(s, name)
		// Every caller reports the same instance, and an unreachable node's last report may be outdated.
		own := slices.DeleteFunc(slices.Clone(node.Problems), func(p catalog.Problem) bool { return aboutAnother(p) || node.State == "stale" })
		own = slices.DeleteFunc(own, causes.IsAdvisory)
		for _, p := range own {
			if gateway, err := catalog.ParseName(p.Service); err == nil && isGatewayOutage(p) && s.Runs(name, gateway) {
				ofGateways = append(ofGateways, p)
			}
		}
		own = slices.DeleteFunc(own, isGatewayOutage)
		ofHosts = append(ofHosts, hostFindings(s, g, name, own, missing)...)

		node.Problems = nil
		f = append(f, diagnosis.Node(name, node, now)...)
	}
	ofHosts = append(ofHosts, gatewayOutages(s, ofGateways, changes)...)
	ofHosts = append(ofHosts, suspectServerClocks(s)...)
	statuses := explain.NewStatusReader(s)
	for name, service := range state.Services.All(s) {
		if service.Err != nil {
			continue
		}
		status := statuses.Service(name)
		found := diagnosis.Service(service.Value.WithDefaults(), status)
		// Differences between instances are normal during a deploy, unless they break calls.
		f = append(f, slices.DeleteFunc(found[1:], func(a client.Alert) bool { return a.Severity != client.FactFail })...)
		a := found[0]
		if status.Instances == 0 && !status.Routed {
			a.Remedy = "start the service, or delete it: " + shell.Command("meshctl delete service %s", name.Short())
		}
		// Drained instances are intentional, so they alone don't raise an alert.
		if drained := explainHealth(s, name, &a); a.Code != "" && (status.Healthy == 0 || status.Healthy+drained < status.Instances) {
			one := finding{Alert: a, explains: []condition{is(serviceDown, a.Service)}, dueTo: healthCauses(s, name, g.find(name))}
			one.dueTo = append(one.dueTo, is(serviceFlaps, a.Service))
			if one.impact = healthImpact(s, name); status.Healthy > 0 {
				one.instances = one.impact.instances
			}
			if status.Instances == 0 {
				one.dueTo = append(one.dueTo, is(notRegistered, a.Service))
			}
			if status.Routed {
				for _, target := range statuses.Routed(name).Broken {
					one.dueTo = append(one.dueTo, is(serviceGone, target.String()), is(serviceDown, target.String()))
				}
				for _, peer := range status.Peers {
					one.dueTo = append(one.dueTo, is(peerDown, peer))
				}
			}
			if status.Healthy == 0 {
				one.explains = append(one.explains, is(serviceGone, a.Service))
			} else if deploying(s, name, changes, now) {
				one.certainty = pending
			}
			if isRetiring(s, name, status, g.find(name)) {
				one.certainty = minor
			}
			all = append(all, one)
		}
	}
	for key, one := range state.Intentions.All(s) {
		for _, a := range diagnosis.Intention(key.String(), one.Value) {
			a.Service, a.Command = destinationOf(key), "meshctl intention list"
			f = append(f, a)
		}
	}
	return withExclusions(s, slices.Concat(all, facts(s, f), ofHosts, missingUpstreams(s, missing)))
}

// isRetiring reports whether an implicit service is only waiting to be removed, as after a rename. If that is a
// mistake, its calls fail, or hosts report a missing upstream once it is gone.
func isRetiring(s *state.Snapshot, name catalog.Name, status client.ServiceStatus, traffic *service) bool {
	_, isGateway := state.Gateways.Get(s, name) // no proxy counts its clients' failed calls
	if !status.Implicit || status.Routed || isGateway {
		return false
	}

	// Nomad drains a job's instances while it stops them. Any other drain can last indefinitely.
	for key, instance := range s.InstancesOf(name) {
		_, _, byOperator := s.Drained(key)
		if byOperator || instance.Value.Tenancy.NomadNamespace == "" || !explain.InstanceStatus(s, key).Drain {
			return false
		}
	}

	return !slices.ContainsFunc(traffic.callers, func(e *edge) bool {
		seen := e.seen.sum(wholeWindow())
		return seen.failed() > 0
	})
}

// facts converts alerts that need no further evidence to findings.
func facts(s *state.Snapshot, alerts []client.Alert) (all []finding) {
	for _, a := range alerts {
		if a.Code != "" {
			all = append(all, fact(s, a))
		}
	}
	return all
}

func fact(s *state.Snapshot, a client.Alert) finding {
	f := finding{Alert: a}
	if isServerClock(a) {
		f.explains = []condition{is(serverClockOff, a.Server)}
	}
	switch a.Code {
	case diagnosis.CodeNodeStale, "node_left", string(catalog.ProblemProxyDown), string(catalog.ProblemMeshPort):
		f.explains = []condition{is(nodeDown, a.Node)}
	case "nodes_held":
		for node, lease := range state.Leases.All(s) {
			if !lease.Value.Quarantined.IsZero() {
				f.explains = append(f.explains, is(nodeDown, node))
			}
		}
	case string(catalog.ProblemPlan), string(catalog.ProblemDataLost):
		f.dueTo = []condition{is(nodeDown, a.Node)}
	case string(catalog.ProblemCertificate):
		f.explains = []condition{is(cannotCall, a.Service), {noCertificate, a.Service, a.Node}}
	case string(catalog.ProblemUpstreamPort):
		f.explains = []condition{is(cannotCall, a.Service)}
	case codeProxyOverloaded:
		f.explains = []condition{is(proxyOverloaded, a.Service)}
	case "role_conflict", diagnosis.CodeServiceChanging:
		f.explains = []condition{is(serviceDown, a.Service)}
	case "drill", "rollout_retired", "authorizer", explain.CodeProtocolMismatch:
		f.explains = []condition{is(misrouted, a.Service)}
	case "denied":
		f.explains = []condition{{callsDenied, a.Source, a.Service}}
	case "peer":
		f.explains = []condition{is(peerDown, strings.TrimPrefix(a.ID, "peer/"))}
	}
	return f
}

// healthCauses returns what may have made a service's instances unhealthy. A dependency can't make a process exit.
func healthCauses(s *state.Snapshot, name catalog.Name, traffic *service) (all []condition) {
	var dependencies []condition
	for _, e := range traffic.dependencies {
		if seen := e.seen.sum(wholeWindow().lately()); 2*seen.failed() > seen.Calls() && 2*e.usual.failed() < e.usual.Calls() && e.usual.tolerated.bad == 0 {
			dependencies = append(dependencies, e.is(callsFail))
		}
	}

	failsChecks, exited := false, false

	for key := range s.InstancesOf(name) {
		status := explain.InstanceStatus(s, key)
		switch current := availability.StateOf(status); {
		case current == availability.Draining || current == availability.Serving:
		case current != availability.Unhealthy:
			all = append(all, is(nodeDown, key.Node), condition{noCertificate, name.String(), key.Node})
		default:
			failsChecks = true
			exited = exited || slices.ContainsFunc(status.Checks, hasExited)
		}
	}

	if failsChecks && !exited { // a health check may test a dependency
		all = append(all, dependencies...)
	}

	return all
}

// hasExited reports whether a check found no process behind the port. Other checks, including commands, quote the operating system's error.
func hasExited(c catalog.CheckState) bool {
	return !c.Health.Usable() && (c.Name == causes.ListenCheck || strings.Contains(c.Output, "connection refused"))
}

// deploying reports whether all of a service's unhealthy instances may just be starting or restarting.
func deploying(s *state.Snapshot, name catalog.Name, changes changeLog, now time.Time) bool {
	registered := map[string]bool{}
	for _, e := range changes[name.String()] {
		registered[e.Node] = registered[e.Node] || deploys(e) && now.Sub(e.Time) < startTime
	}
	for key := range s.InstancesOf(name) {
		status := explain.InstanceStatus(s, key)
		switch current := availability.StateOf(status); {
		case current == availability.Draining || current == availability.Serving:
		case current != availability.Unhealthy:
			return false
		case registered[key.Node]:
		case len(status.Checks) == 0 || slices.ContainsFunc(status.Checks, func(c catalog.CheckState) bool {
			return !c.Health.Usable() && now.Sub(c.Since).Abs() >= restartTime
		}):
			return false
		}
	}
	return true
}

func aboutAnother(p catalog.Problem) bool {
	return p.Code == catalog.ProblemEjected || p.Code == catalog.ProblemUnreachable
}

// explainHealth adds the first unhealthy instance to an alert's cause, and returns the number of drained instances.
func explainHealth(s *state.Snapshot, service catalog.Name, a *client.Alert) (drained int) {
	if a.Code == "" {
		return 0
	}

	var cause string
	for key := range s.InstancesOf(service) {
		status := explain.InstanceStatus(s, key)
		switch current, reason := availability.Of(status); {
		case current == availability.Draining:
			drained++
		case current != availability.Serving && cause == "":
			cause = fmt.Sprintf("%s on %s: %s", key.ID, key.Node, reason)
			i := slices.IndexFunc(status.Checks, func(c catalog.CheckState) bool { return !c.Health.Usable() })
			if i >= 0 && current == availability.Unhealthy {
				a.Since = status.Checks[i].Since
			}
		}
	}
	if cause == "" && drained > 0 {
		cause = "all instances are drained"
	}
	if cause != "" {
		a.Cause += "; " + cause
	}

	return drained
}

// InShares reports rate limits that reject requests although they are not exhausted.
func InShares(all []ratelimit.Stranded) []client.Alert {
	var f diagnosis.Findings
	for _, s := range all {
		f.Add(client.Alert{
			Code: "rate_limit_stranded", Severity: client.FactWarn, Service: s.Service.String(),
			Summary: fmt.Sprintf("service %s: part of its rate limit (%s) can't be allocated to the hosts that need it", s.Service.Short(), s.Scope),
			Cause:   fmt.Sprintf("%.0f%% of it is still reserved by unreachable hosts: %s", 100*s.Share, strings.Join(s.Hosts, ", ")),
			Remedy:  "if a host is permanently down, remove it", Command: shell.Command("meshctl node leave %s", s.Hosts[0]),
		}, s.Scope)
	}
	return f
}
