package proxy

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// Cluster is an upstream: one port of a destination service, with its endpoints.
type Cluster struct {
	// Name is the destination's "NAMESPACE/SERVICE:PORT". If access differs by
	// source, the source is prefixed: "NS/SOURCE>NS/SERVICE:PORT". If an upstream selects
	// a subset or an instance, "#" and the selection follow the port.
	Name string `json:"name"`
	// Service is the identity that an endpoint must prove.
	Service  spiffe.ID        `json:"service"`
	Port     string           `json:"port"`
	Protocol catalog.Protocol `json:"protocol"`
	// Upgrade makes the proxies forward HTTP/1 requests over HTTP/2.
	Upgrade bool `json:"upgrade,omitempty"`
	// Denied, if not empty, is why the source may not call the destination at
	// all. Such a cluster has no endpoints, and its callers get "denied".
	Denied string `json:"denied,omitempty"`
	// Observed holds, for a denied cluster, the observe-mode intentions that would allow some
	// calls if they were enforced. They don't affect any decision.
	Observed *intentions.Excerpt `json:"observed,omitempty"`
	// ZoneWeight is the weight of all instances in the proxy's zone, including
	// those that can't be used now. 0 stands for the weight of the endpoints in
	// the list.
	ZoneWeight int `json:"zone_weight,omitempty"`
	// Limits are the circuit breaker limits for this cluster. 0 selects the default.
	Limits    catalog.Limits `json:"limits,omitzero"`
	Endpoints []Endpoint     `json:"endpoints,omitempty"`
	// Traffic is the destination's service policy and route. Each of its Others is also a cluster;
	// see ClusterOf.
	Traffic traffic.Plan `json:"traffic,omitzero"`
	// SubsetZoneWeights has the ZoneWeight of each subset.
	SubsetZoneWeights map[string]int `json:"subset_zone_weights,omitempty"`
	// Callers is how many proxies call the service, rounded up; 0 if that is not known.
	Callers int `json:"callers,omitempty"`
	// ZoneCallers is the fraction of those callers in this proxy's zone. It is 0 if unknown, or
	// if the zone mode is not traffic.ZonesProportional.
	ZoneCallers float64 `json:"zone_callers,omitempty"`
	// Failover names the clusters of the same port at peers, the preferred one first. If Roles is set, they have the roles'
	// holders, and are used only as Roles.InPeers says.
	Failover []string `json:"failover,omitempty"`
	// RoleHolders lists, by role, the instances ("NODE/ID") whose TCP sessions for that role may stay open. Roles that keep their
	// sessions are omitted.
	RoleHolders map[string][]string `json:"role_holders,omitempty"`
	// NonMembers lists, by subset rule, the registered instances ("NODE/ID") that don't match it. Their TCP sessions
	// for that subset are closed. A deregistered instance isn't listed, so its sessions can finish.
	NonMembers map[string][]string `json:"non_members,omitempty"`
	// Roles is nil unless the service has instance roles. Endpoints and RoleHolders are complete without it.
	Roles *ClusterRoles `json:"roles,omitempty"`
	// StandbyNodes lists the nodes that aren't stale, and have an instance that is missing from Endpoints, for example because it is
	// draining. Open connections to these nodes survive a network outage, unlike connections to a removed node.
	StandbyNodes []string `json:"standby_nodes,omitempty"`
	// LastResort lists the instances that are missing from Endpoints only because their application has stopped listening. They may
	// have restarted since, so a proxy may try them for a call that has no endpoint.
	LastResort []Endpoint `json:"last_resort,omitempty"`
	// NoMultiplex keeps TCP sessions and HTTP/1 requests off multiplexed links.
	NoMultiplex bool `json:"no_multiplex,omitzero"`
	// MultiplexSessions lets TCP sessions use multiplexed links.
	MultiplexSessions bool `json:"multiplex_sessions,omitzero"`
	// NoAperture spreads calls across all Endpoints, however many there are and however quiet the caller is.
	NoAperture bool `json:"no_aperture,omitzero"`
}

// ClusterName returns the name of the cluster by which a source reaches a port.
func ClusterName(source, destination catalog.Name, port string) string {
	return source.String() + ">" + destination.String() + ":" + port
}

// PeerClusterName returns the name of a cluster's counterpart in a peer mesh.
func PeerClusterName(cluster, peer string) string { return cluster + ">" + peer }

func (c Cluster) destination() catalog.Name {
	return catalog.Name{Namespace: c.Service.Namespace, Name: c.Service.Name}
}

// Router compiles Traffic. It does not fail in a valid plan.
func (c Cluster) Router() (*traffic.Router, error) {
	return traffic.Compile(c.destination(), c.Port, c.Traffic)
}

// ClusterOf returns the name of the cluster that has the endpoints of a target of Router.
func (c Cluster) ClusterOf(t traffic.Target) string {
	switch name := ClusterName(c.Traffic.Source, t.Service, t.Port); {
	case t.Peer != "": // it has the settings of the port that was called, so other routes can't share it
		return name + "#via/" + c.destination().String() + ":" + c.Port + "@" + t.Peer
	case t.Service == c.destination() && t.Port == c.Port:
		return c.Name
	default:
		return name
	}
}

// Endpoint is a port of an instance that other proxies can reach. The pair of Node and Instance is unique within a cluster, and is the
// key for the endpoint's runtime state.
type Endpoint struct {
	Instance string `json:"instance"`
	Node     string `json:"node"`
	// Address is host:port of the instance's proxy.
	Address string `json:"address"`
	// ServerName is the SNI that picks the instance there, see ServerName.
	ServerName string `json:"server_name"`
	// Tier is the priority: the proxy uses endpoints of a higher tier only if none of
	// a lower tier is usable. 0 is healthy, 1 is stale: its node's lease is lost.
	Tier int `json:"tier,omitempty"`
	// Zone is empty if it is not known.
	Zone string `json:"zone,omitempty"`
	// Weight is its share of the traffic in proportion to others, from 1 to
	// catalog.MaxWeight; 0 means 1.
	Weight int `json:"weight,omitempty"`
	// Subsets lists the endpoint's subsets. It is a comma-separated string so that Endpoint
	// stays comparable.
	Subsets string `json:"subsets,omitempty"`
	// Relayed is set if the endpoint is in a peer mesh and reachable only through mesh gateways, in
	// which case Address is unused. The Node of any endpoint in a peer mesh is "PEER:NODE".
	Relayed bool `json:"relayed,omitzero"`
	// Protocol is set if the instance must be called with a different protocol than the cluster's, because the service is
	// changing.
	Protocol catalog.Protocol `json:"protocol,omitempty"`
}

// In reports whether the endpoint is in a subset. The empty subset name matches every endpoint.
func (e Endpoint) In(subset string) bool {
	return subset == "" || slices.Contains(strings.Split(e.Subsets, ","), subset)
}
