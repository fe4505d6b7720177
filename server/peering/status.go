package peering

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// alertAfter is how long a peer may be unreachable before an alert is raised.
const alertAfter = time.Minute

// Status returns the status of a peering.
func Status(s *state.Snapshot, name string, now time.Time) peers.Status {
	pairing, _ := state.Pairings.Get(s, name)
	rec, _ := state.PeerStreams.Get(s, name)
	p, stream := pairing.Value, rec.Value
	route, paired := Route(s, name)
	out := peers.Status{TrustDomain: route.TrustDomain, Since: stream.Since, Error: stream.Error, Gateways: route.Near.Count, PeerGateways: runningGateways(route.Far)}
	switch {
	case !p.Ended.IsZero():
		out.State, out.Since = peers.Ended, p.Ended
	case !paired && now.Before(p.TokenEnds):
		out.State = peers.Invited
	case !paired:
		out.State = peers.Unpaired
	case now.Sub(stream.Heard) < 2*heardInterval:
		out.State, out.RoundTrip = peers.Connected, float64(stream.RoundTrip.Std().Microseconds())/1000
	default:
		out.State, out.Since = peers.Unreachable, cmp.Or(stream.Heard, stream.Since)
	}
	for _, service := range s.ExportedServices() {
		if state.Exported(s, service, name) {
			out.Exported++
		}
	}
	if spec, _ := state.Peers.Get(s, name); spec.Value.Datacenter {
		if cause, remedy := listingProblem(stream.Listing); cause != "" {
			out.ListingProblem = cause + ": " + remedy
		}
	}
	if p.Complete {
		for range s.ImportsOf(name) {
			out.Imported++
		}
		out.NoWay = noWay(s, name, route)
	}
	return out
}

func noWay(s *state.Snapshot, peer string, r peers.Route) string {
	switch _, outer, _ := gateways(s, r.Near.Service); {
	case len(r.Direct) > 0:
		return ""
	case r.Near.Count == 0 && len(r.Drained) > 0:
		return "every instance of " + r.Near.Service.Short() + " is drained or unhealthy"
	case r.Near.Count == 0:
		return "no healthy instance of " + r.Near.Service.Short() + " has a mesh_gateway block, and the peer's direct field lists no directly reachable networks"
	case runningGateways(r.Far) == 0:
		return "the peer has no healthy mesh gateway"
	case len(outer.Addresses)+len(r.Far.Addresses) == 0:
		return "no mesh gateway on either side has a wan_address"
	default:
		return noLink(s, peer, r.Near)
	}
}

// noLink returns the problem that the mesh gateways' hosts report, if every one of them has lost its link to a peer or can't open the port
// that callers use.
func noLink(s *state.Snapshot, peer string, near peers.Gateways) (text string) {
	for _, e := range endpoints(s, near.Service) {
		g := e.Instance.MeshGateway
		if g == nil || !slices.Contains(near.Addresses, g.Address(e.Instance.MeshAddress)) {
			continue
		}
		node, _ := state.NodeStatuses.Get(s, e.Instance.Node)
		at := slices.IndexFunc(node.Value.Problems, func(p catalog.Problem) bool {
			return p.Code == catalog.ProblemPeer && (p.Peer == peer || p.Port == cmp.Or(g.Port, catalog.DefaultMeshGatewayPort))
		})
		if at < 0 {
			return ""
		}
		text = node.Value.Problems[at].Text
	}
	return text
}

// Imports returns the services of all peers.
func Imports(s *state.Snapshot, now time.Time) []client.Import {
	all := []client.Import{}
	for name := range state.Peers.All(s) {
		status := Status(s, name, now)
		for key := range s.ImportsOf(name) {
			if rec, ok := s.Import(key); ok {
				v := WithoutReturning(rec.Value)
				all = append(all, client.Import{
					Peer: name, TrustDomain: status.TrustDomain, State: status.State, Service: v.Spec.WithDefaults(),
					Instances: len(v.Instances), Healthy: v.Count(catalog.TierServing), Stale: v.Count(catalog.TierStale),
				})
			}
		}
	}
	return all
}

// Denial returns why a source can't call a service of a peer at all, or "".
func Denial(s *state.Snapshot, source catalog.Name, key state.ImportKey) string {
	pairing, _ := state.Pairings.Get(s, key.Peer)
	switch rec, ok := s.Import(key); {
	case !pairing.Value.Paired():
		return "this mesh has no peering with a peer named " + key.Peer
	case !pairing.Value.Complete:
		return "peer " + key.Peer + " has not sent its catalog yet"
	case !ok:
		return fmt.Sprintf("peer %s does not export %s to this mesh", key.Peer, key.Service.Short())
	case !rec.Value.MayAllow(source):
		return fmt.Sprintf("the intentions in peer %s do not allow %s to call %s", key.Peer, source.Short(), key.Service.Short())
	default:
		return ""
	}
}

// Alerts returns alerts for broken peerings.
func Alerts(s *state.Snapshot, now time.Time) (all []client.Alert) {
	for name := range state.Peers.All(s) {
		status := Status(s, name, now)
		if status.ListingProblem != "" {
			all = append(all, listingAlert(s, name))
		}

		stream, _ := state.PeerStreams.Get(s, name)
		if withheld := stream.Value.Withheld; withheld.Count > 0 {
			all = append(all, withheldAlert(name, withheld))
		}

		a := client.Alert{ID: "peer/" + name, Code: "peer", Severity: client.FactWarn, Command: "meshctl peers"}
		switch {
		case status.State == peers.Ended:
			a.Summary, a.Since, a.Remedy = "peer "+name+" has ended the peering", status.Since, "remove the peer from this mesh as well, or reestablish the peering with a new token"
		case status.State == peers.Unreachable && stream.Value.TooOld:
			a.Summary, a.Since = "this mesh refuses peer "+name+"; its last known catalog remains in use", status.Since
			a.Cause, a.Remedy = "its servers run a version before "+catalog.MinVersion+", which is too old", catalog.UpgradeAdvice
		case status.State == peers.Unreachable && now.Sub(status.Since) > alertAfter:
			a.Summary, a.Since = "the servers of peer "+name+" are unreachable; its last known catalog remains in use", status.Since
			// A mesh that has removed this one no longer has the key with which it could prove that.
			a.Cause = status.Error
			a.Remedy = "check the peer's servers and the network between the sites; " +
				"if the peer has removed this mesh, remove it here too, and peer again with a new token"
		case status.NoWay != "" && status.Imported > 0:
			a.Severity, a.Summary = client.FactFail, "no route to peer "+name
			a.Cause, a.Remedy = status.NoWay, "run a mesh gateway on each side with a wan_address that the other side can reach, or list directly reachable CIDR ranges in the peer's direct field"
		default:
			continue
		}
		all = append(all, a)
	}
	return all
}

func listingAlert(s *state.Snapshot, peer string) client.Alert {
	stream, _ := state.PeerStreams.Get(s, peer)
	cause, remedy := listingProblem(stream.Value.Listing)

	return client.Alert{
		ID: "peer/" + peer + "/listing", Code: "peer", Severity: client.FactWarn, Command: "meshctl peers",
		Summary: "lookups in datacenter " + peer + " fail or are incomplete", Cause: cause, Remedy: remedy,
	}
}

func withheldAlert(peer string, withheld state.Withheld) client.Alert {
	return client.Alert{
		ID: "peer/" + peer + "/exports", Code: "peer", Severity: client.FactWarn,
		Summary: "peer " + peer + " can't call " + withheldServices(withheld),
		Cause:   fmt.Sprintf("%v, and a service at most 64 ports (services withheld: %d)", errTooMuch, withheld.Count),
		Remedy:  "export fewer or smaller services to this peer",
	}
}

// withheldServices names the services, such as "api and other services".
func withheldServices(withheld state.Withheld) string {
	if withheld.Count == 1 {
		return withheld.Example
	}

	return withheld.Example + " and other services"
}

// Collector returns the metrics of the peerings in a state.
func Collector(st *state.State) prometheus.Collector {
	connected := prometheus.NewDesc("mesh_server_peering_connected", "1 while the servers are connected to the peer mesh.", []string{"peer"}, nil)
	services := prometheus.NewDesc("mesh_server_peering_services", "Number of services imported from or exported to the peer mesh.", []string{"peer", "way"}, nil)
	return prometheus.CollectorFunc(func(out chan<- prometheus.Metric) {
		s := st.Snapshot()
		for name := range state.Peers.All(s) {
			status, up := Status(s, name, time.Now()), 0.0
			if status.State == peers.Connected {
				up = 1
			}
			out <- prometheus.MustNewConstMetric(connected, prometheus.GaugeValue, up, name)
			out <- prometheus.MustNewConstMetric(services, prometheus.GaugeValue, float64(status.Imported), name, "imported")
			out <- prometheus.MustNewConstMetric(services, prometheus.GaugeValue, float64(status.Exported), name, "exported")
		}
	})
}
