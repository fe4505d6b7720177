package alert

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// reportLag is how long a host may keep reporting an ejection after the instance has recovered.
const reportLag = 15 * time.Second

// justConnected reports whether a node may have been down when the evidence about it was collected.
func (in *inference) justConnected(node string) bool {
	lease, _ := state.Leases.Get(in.state, node)
	return in.now.Sub(lease.Value.Since).Abs() < reportLag
}

// ejections reports each instance that callers have ejected although the catalog lists it as healthy.
func (in *inference) ejections() {
	reports := map[catalog.InstanceKey][]client.HostProblem{}
	var services []catalog.Name
	for node, status := range state.NodeStatuses.All(in.state) {
		if lease, ok := state.Leases.Get(in.state, node); !ok || lease.Value.Lost {
			continue
		}
		for _, p := range status.Value.Problems {
			// The ejections that an outage leaves behind must not look like a firewall. A dying proxy also resets its connections.
			if failure := connectFailure(p); in.past.shunned[p.Node] && (networkError(failure) != "" || failure == flow.FailureReset) {
				continue
			}
			if name, err := catalog.ParseName(p.Service); err == nil && aboutAnother(p) {
				key := catalog.InstanceKey{Service: name, Node: p.Node, ID: p.Instance}
				reports[key], services = append(reports[key], client.HostProblem{On: node, Problem: p}), append(services, name)
			}
		}
	}
	slices.SortFunc(services, catalog.Name.Compare)
	for _, name := range slices.Compact(services) {
		for key := range in.state.InstancesOf(name) {
			// A report without an instance applies to the whole node.
			if by := slices.Concat(reports[key], reports[catalog.InstanceKey{Service: name, Node: key.Node}]); len(by) > 0 {
				in.ejection(key, by)
			}
		}
	}
}

func (in *inference) ejection(key catalog.InstanceKey, by []client.HostProblem) {
	status := explain.InstanceStatus(in.state, key)
	slices.SortStableFunc(by, func(a, b client.HostProblem) int { return a.Severity.Compare(b.Severity) })
	who, name := by[0].On, key.Service.String()
	if len(by) > 1 {
		who += fmt.Sprintf(" and %d more", len(by)-1)
	}
	cause, remedy := diagnosis.SplitRemedy(by[0].Text)
	f := finding{lingers: recoveryTime, explains: []condition{{instanceFails, name, key.Node}}, Alert: identified(client.Alert{
		Code: string(by[0].Code), Severity: diagnosis.Mark(by[0].Problem), Service: name, Node: key.Node,
		Summary: fmt.Sprintf("service %s: callers have ejected instance %s on %s", key.Service.Short(), key.ID, key.Node),
		Cause:   cause + "; reported by " + who, Remedy: remedy, Command: instanceDetails(key.Service),
	}, key.ID)}
	if in.justConnected(key.Node) || in.justConnected(by[0].On) ||
		slices.ContainsFunc(status.Checks, func(c catalog.CheckState) bool { return in.now.Sub(c.Since).Abs() < reportLag }) {
		f.certainty = pending // it has just started
	}
	f.dueTo, f.instances = []condition{is(nodeDown, key.Node)}, []catalog.InstanceKey{key}
	// The catalog has its own alert for an unhealthy instance. The finding is kept so that it counts as a symptom after the recovery.
	unhealthy := availability.StateOf(status) != availability.Serving
	if unhealthy {
		f.certainty, f.explains = minor, nil
	}
	for _, p := range by {
		failure := connectFailure(p.Problem)
		if networkError(failure) != "" && p.On != key.Node {
			if in.justConnected(key.Node) { // the report may date from when the node was down
				continue
			}
			in.network.block(link{p.On, key.Node}, blockage{f.certainty, failure, in.edgesFrom(p.On, key.Service)})
			in.network.blockedFrom[key.Node] = append(in.network.blockedFrom[key.Node], p.On)
			f.dueTo = append(f.dueTo, condition{linkBlocked, p.On, key.Node})
		}
	}
	switch s := in.graph.byName[name]; {
	case unhealthy:
		f.dueTo = append(f.dueTo, is(serviceDown, name))
	case by[0].Code == catalog.ProblemUnreachable && len(f.dueTo) == 1 && !in.justConnected(key.Node):
		f.explains = append(f.explains, is(serviceDown, name))
	case by[0].Code == catalog.ProblemEjected && s != nil:
		in.diagnoseEjection(&f, s, key, by[0].On)
	}
	in.found = append(in.found, f)
}

func instanceDetails(service catalog.Name) string {
	return shell.Command("meshctl instances %s -o wide", service.Short())
}

// diagnoseEjection looks for what else may have made an instance fail its requests.
func (in *inference) diagnoseEjection(f *finding, s *service, key catalog.InstanceKey, reporter string) {
	f.dueTo = append(f.dueTo, condition{linkBlocked, reporter, key.Node}, condition{instanceErrs, s.key, key.Node})
	f.node = key.Node

	stillFails := len(s.inbound.failing()) >= confirmSteps
	if !stillFails {
		f.lingers = maxEjection
	}

	slowdownID := slowing.alert(s.key).ID
	if !stillFails && !s.failsAlone(key) {
		f.trails = slowdownID
	}

	own := s.attempts[key]
	if own == nil || own.Errors == 0 { // it gets no traffic that could show more
		f.dueTo = append(f.dueTo, is(nodeCutOff, key.Node))
		return
	}

	f.lastSeen = in.survey.start // at least a probe has failed since then
	if e := s.failingDependency(wholeWindow(), own.Errors); e != nil {
		f.dueTo = append(f.dueTo, is(nodeCutOff, key.Node), e.is(callsFail))
	} else if s.failsAlone(key) { // if the ejection has ended the errors, neither they nor its failed probes must keep it waiting
		f.outlives = failing.alert(s.key).ID
		stillFails = stillFails && s.failsOften(wholeWindow().lately())
	}

	if stillFails || f.outlives == "" && s.inbound.sum(wholeWindow()[confirmSteps:]).Errors == 0 {
		f.dueTo = append(f.dueTo, is(serviceFails, s.key))
	}

	// When a slow service recovers, its last timeouts can eject an instance while new calls already succeed.
	slowdown := in.past.alerts[slowdownID]
	if !stillFails && f.outlives == "" && slowdown.Active && slowdown.Root {
		f.dueTo = append(f.dueTo, is(serviceSlow, s.key))
	}
}

// failsAlone reports whether an instance fails far more often than the other instances that serve calls.
func (s *service) failsAlone(key catalog.InstanceKey) bool {
	own, others := split(s.attempts, errorsOnly, key)

	return others.calls >= leastCalls && 5*others.rate() < own.rate()
}
