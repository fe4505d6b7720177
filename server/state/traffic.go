package state

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

const indexSenders = "\x00to-"

// The tables for traffic settings, by service name.
var (
	ServicePolicies = trafficTable[traffic.ServicePolicy]("service-policy", policyLevel)
	Routes          = trafficTable[traffic.Route]("route", routeLevel)
	// RouteStatuses has a record for each route that injects a fault.
	RouteStatuses = newTable(table[catalog.Name, traffic.RouteStatus]{
		kind: "route-status", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, traffic.RouteStatus],
	})
)

// HoldbackEnds holds the position of the routes that each server last withheld. Writing it creates the revision at which they are sent.
var HoldbackEnds = byName[catalog.Position]("holdback-end")

// TrafficEdits is the history of routes, service policies and the Shifts of rollouts. Update writes it.
var TrafficEdits = newTable(table[EditsKey, Edits]{kind: "traffic-edits", encode: encodeEdits, decode: decodeEdits, read: lenient[EditsKey, Edits]})

// ParseTrafficKey reads the Key of an Edit in TrafficEdits.
func ParseTrafficKey(key string) (Kind, catalog.Name, error) {
	kind, service, _ := strings.Cut(key, "/")
	name, err := catalog.ParseName(service)
	return Kind(kind), name, err
}

type trafficSpec interface {
	Others() []catalog.Name
}

// peerTrafficLevel is the feature level of a route to a peer mesh and of role peers, which older agents can't parse.
const peerTrafficLevel = 10

func policyLevel(p traffic.ServicePolicy) int {
	if len(p.RolePeers) > 0 {
		return peerTrafficLevel
	}

	return catalog.MinFeatureLevel
}

func routeLevel(r traffic.Route) int {
	if len(r.Imports()) > 0 {
		return peerTrafficLevel
	}

	return catalog.MinFeatureLevel
}

func trafficTable[V trafficSpec](kind Kind, level func(V) int) Table[catalog.Name, V] {
	return newTable(table[catalog.Name, V]{
		kind: kind, encode: encodeService, decode: decodeService, read: lenient[catalog.Name, V], level: level,
		also: func(own catalog.Name, v V) (keys []string) {
			policy, _ := any(v).(traffic.ServicePolicy)
			for _, to := range policy.WithAsked(v.Others()) {
				keys = append(keys, joinPath(indexSenders+string(kind), to.Namespace, to.Name, own.Namespace, own.Name))
			}
			return keys
		},
	})
}

// Specs returns a function that looks up a service's traffic settings in r.
func Specs(r Reader) func(catalog.Name) traffic.Specs {
	return func(name catalog.Name) traffic.Specs {
		service, _ := Services.Get(r, name)
		policy, _ := ServicePolicies.Get(r, name)
		route, _ := Routes.Get(r, name)
		status, _ := RouteStatuses.Get(r, name)
		return traffic.Specs{
			Service: service.Value, Policy: policy.Value, Route: route.Value, Status: status.Value, Overlay: overlayOf(r, name),
			Imports: importsOf(r.snapshot(), route.Value), PeerClaims: PeerClaims(r, policy.Value),
		}
	}
}

// importsOf returns the value of traffic.Specs.Imports. It reads a snapshot, so that a peer mesh's changes never make a transaction conflict.
func importsOf(s *Snapshot, route traffic.Route) (all map[traffic.Ref]traffic.Specs) {
	for _, ref := range route.Imports() {
		rec, ok := s.Import(ImportKey{Peer: ref.Peer, Service: ref.Service})
		if !ok {
			continue
		}

		if all == nil {
			all = map[traffic.Ref]traffic.Specs{}
		}

		all[ref] = rec.Value.Specs()
	}

	return all
}

// ConfiguredNames returns the names that a pattern covers and that have a route or a service policy, sorted.
func (s *Snapshot) ConfiguredNames(pattern catalog.Name) (names []catalog.Name) {
	for name := range Routes.Covered(s, pattern) {
		names = append(names, name)
	}
	for name := range ServicePolicies.Covered(s, pattern) {
		names = append(names, name)
	}
	slices.SortFunc(names, catalog.Name.Compare)
	return slices.Compact(names)
}

// SendersTo returns the other services whose route or policy names this one, sorted.
func (s *Snapshot) SendersTo(service catalog.Name) []catalog.Name {
	names := append(senders(s, Routes, service), senders(s, ServicePolicies, service)...)
	slices.SortFunc(names, catalog.Name.Compare)
	return slices.Compact(names)
}

func senders[V any](s *Snapshot, t Table[catalog.Name, V], to catalog.Name) (names []catalog.Name) {
	for name := range tableImpl(t).under(s, joinPath(indexSenders+string(t.Kind()), to.Namespace, to.Name)+"/") {
		names = append(names, name)
	}
	return names
}
