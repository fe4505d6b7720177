package alert

import (
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// A startup recognizes the alerts that any first deployment goes through, because its parts can't all start at once.
type startup struct {
	state   *state.Snapshot
	graph   *callGraph
	changes changeLog
	// cutoff is the time after which a host or an instance counts as new.
	cutoff time.Time
	// newNodes holds the nodes that were created or changed after the cutoff.
	newNodes map[string]bool
}

func newStartup(s *state.Snapshot, graph *callGraph, changes changeLog, cutoff time.Time) startup {
	newNodes := map[string]bool{}
	for _, e := range changes[""] {
		if e.Resource == client.KindNode && e.Time.After(cutoff) {
			newNodes[e.Name] = true
		}
	}

	return startup{state: s, graph: graph, changes: changes, cutoff: cutoff, newNodes: newNodes}
}

// explains reports whether an incident is about something new that hasn't worked yet.
func (u startup) explains(incident diagnosis.Incident) bool {
	if u.isOutage(incident.Cause) || slices.ContainsFunc(incident.Symptoms, u.isOutage) {
		return false
	}

	switch a := incident.Cause; a.Code {
	case "node_never_joined":
		return u.newNodes[a.Node]
	case string(catalog.ProblemProxyDown):
		return u.justJoined(a.Node)
	case "service_down", "service_degraded":
		return u.allNew(a.Service, availability.Unhealthy)
	case "denied":
		return (u.allNew(a.Source, availability.Serving) || u.allNew(a.Service, availability.Serving)) && !u.hasServed(a.Service, a.Source)
	case "service_empty":
		return slices.ContainsFunc(incident.Symptoms, u.awaitsUpstream)
	default:
		return u.awaitsUpstream(a)
	}
}

// isOutage reports whether an alert is about the loss of a service that has worked.
func (u startup) isOutage(a client.Alert) bool {
	return (a.Code == "service_down" || a.Code == "service_empty") && u.hasServed(a.Service, "")
}

// hasServed reports whether a caller's calls to a service usually succeed. An empty caller matches any.
func (u startup) hasServed(service, caller string) bool {
	s := u.graph.byName[service]

	return s != nil && slices.ContainsFunc(s.callers, func(e *edge) bool {
		return (caller == "" || e.from.key == caller) && (2*e.usual.failed() < e.usual.Calls() || e.usual.received > 0)
	})
}

func (u startup) awaitsUpstream(a client.Alert) bool {
	prefix := identified(a, string(causes.UpstreamMissing)).ID

	return strings.HasPrefix(a.ID, prefix) && u.isNew(a.Service, a.Node)
}

func (u startup) justJoined(node string) bool {
	status, _ := state.NodeStatuses.Get(u.state, node)

	return status.Value.Joined.After(u.cutoff)
}

// allNew reports whether a service has instances in a state or a worse one, and all of those are new.
func (u startup) allNew(service string, best availability.State) (found bool) {
	name, _ := catalog.ParseName(service) // an invalid name has no instances
	for key := range u.state.InstancesOf(name) {
		if availability.StateOf(explain.InstanceStatus(u.state, key)) > best {
			continue
		}
		if !u.isNew(service, key.Node) {
			return false
		}
		found = true
	}

	return found
}

// isNew reports whether a service has only just appeared on a node, and hasn't gone from healthy to critical there.
func (u startup) isNew(service, node string) bool {
	added := false
	for _, e := range u.changes[service] {
		if e.Node == node && (isFailure(e) || !e.Time.After(u.cutoff)) {
			return false
		}
		if e.Node == node {
			added = e.Added // the oldest event decides: a redeploy starts with a change or a removal
		}
	}

	return added || u.justJoined(node)
}
