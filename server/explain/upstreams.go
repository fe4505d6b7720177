package explain

import (
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// UpstreamTest returns the query for Observations.Upstreams, and the nodes to send it to. There are none unless the
// source runs in this mesh.
func (s Scope) UpstreamTest() (test observation.UpstreamTest, nodes []string) {
	q := s.question

	caller, local := q.caller()
	if !local {
		return test, nil
	}

	test = observation.UpstreamTest{Source: caller, Destination: q.Destination, Peer: q.Peer}

	return test, slices.Sorted(maps.Keys(state.NodesOf(q.State, caller)))
}

// addUpstreams reports the source's instances that can't call the destination. No proxy sees their attempts.
func (a *activity) addUpstreams(byNode map[string][]observation.UpstreamResult) {
	var (
		lacking []string
		origin  observation.Origin
	)

	everywhere := true

	for _, node := range slices.Sorted(maps.Keys(byNode)) {
		everywhere = everywhere && len(byNode[node]) > 0

		for _, result := range byNode[node] {
			everywhere = everywhere && result.Missing
			if result.Missing {
				lacking, origin = append(lacking, node), result.Origin
			}
		}
	}

	if len(lacking) == 0 {
		return
	}

	q := a.scope.question
	destination := catalog.WithPeer(q.Peer, q.Destination.Short())
	summary := q.source() + " has no upstream for " + destination

	// Outside the default namespace, meshctl validate rejects a service file's upstream that has no namespace.
	if caller, _ := q.caller(); origin == observation.OriginFile && caller.Namespace != catalog.DefaultNamespace {
		destination = catalog.WithPeer(q.Peer, q.Destination.String())
	}

	remedy := upstreamRemedy(origin, destination)

	if origin != observation.OriginGateway && q.Peer == "" && isEgress(q.State, q.Destination) {
		remedy = "egress rules apply only to callers with traffic capture or a forward proxy"
	}

	if !everywhere { // the instances may have different jobs
		a.add(client.FactWarn, fmt.Sprintf("%s on %s → %s", summary, abbrev.List(slices.Compact(lacking), maxNamed), remedy))
		return
	}

	a.noUpstream = true
	a.downgrade(client.VerdictBad, summary)
	a.add(client.FactFail, summary+", so its calls don't reach the proxy → "+remedy)
}

// listenerHint says where the source must connect, or returns "". A caller that uses another port looks idle.
func (s Scope) listenerHint(byNode map[string][]observation.UpstreamResult) string {
	var listeners []string

	for _, results := range byNode {
		for _, result := range results {
			listeners = append(listeners, result.Listeners...)
		}
	}

	if len(listeners) == 0 {
		return ""
	}

	slices.Sort(listeners)

	return fmt.Sprintf(" → if %s is calling, check that it connects to its upstream at %s",
		s.question.source(), abbrev.List(slices.Compact(listeners), maxNamed))
}

func isEgress(s *state.Snapshot, service catalog.Name) bool {
	return s.DirectEgress(service) != nil || len(egressGateways(s, service)) > 0
}

// upstreamRemedy says how to declare an upstream in the place where the caller is defined.
func upstreamRemedy(origin observation.Origin, destination string) string {
	switch origin {
	case observation.OriginFile:
		return fmt.Sprintf("add upstream %q { local_port = PORT } to its service file", destination)
	case observation.OriginLabels:
		return "add the label mesh.upstream." + destination + "=PORT to its container, and recreate it"
	case observation.OriginNomadTags:
		return "add the tag mesh.upstream." + destination + "=PORT to the service in its Nomad job"
	case observation.OriginNomadConnect:
		return "add an upstreams block for " + destination + " to the sidecar_service proxy in its Nomad job"
	case observation.OriginConsulAPI:
		return "register it again with " + destination + " among its sidecar's upstreams"
	case observation.OriginGateway:
		return "point one of the gateway's sites to " + destination
	default:
		return "declare the upstream where the service is defined"
	}
}

// Exists reports whether a name belongs to a service, even one that is scaled to zero or that only peer meshes serve.
func Exists(s *state.Snapshot, service catalog.Name) bool {
	_, stored := state.Services.Get(s, service)
	return stored || shape.IsImplicit(s, service) || runs(s, service) || len(s.PeerServices(service)) > 0
}

// WhereCallsAreDefined names the place that lists a caller's destinations, as far as the catalog can tell.
func WhereCallsAreDefined(s *state.Snapshot, caller catalog.Name) string {
	if _, isGateway := state.Gateways.Get(s, caller); isGateway {
		return "the gateway's site"
	}

	for _, rec := range s.InstancesOf(caller) {
		switch {
		case rec.Value.Tenancy != catalog.Tenancy{}:
			return "the caller's Nomad job"
		case rec.Value.Meta[consul.MetaID] != "":
			return "the caller's Consul registration or service file"
		}
	}

	return "the caller's service file or container labels"
}
