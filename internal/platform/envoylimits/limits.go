// Package envoylimits converts Envoy's circuit breaker thresholds into the mesh's limits.
package envoylimits

import (
	"cmp"

	"github.com/meshd/meshd/catalog"
)

const (
	// envoyDefaultLimit is Envoy's value for each circuit breaker threshold that isn't set.
	envoyDefaultLimit = 1024
	// maxLimit is the highest value that catalog.Limits accepts.
	maxLimit = 1_000_000
)

// Convert returns the limits that admit as many concurrent calls as Envoy does with an upstream's thresholds.
// protocol is the destination's. Converting the result again doesn't change it.
//
// The mesh rejects a request that exceeds any limit. Envoy queues HTTP/1.1 requests that exceed max_connections, up
// to max_pending_requests, and sends HTTP/2 requests over connections that are already open.
func Convert(envoy catalog.Limits, protocol catalog.Protocol) catalog.Limits {
	switch {
	case !protocol.HTTP():
		return envoy
	case protocol != catalog.ProtocolHTTP, envoy.Connections == 0 && envoy.Pending == 0:
		return catalog.Limits{Requests: envoy.Requests}
	case !queues(envoy):
		return catalog.Limits{Requests: cmp.Or(envoy.Requests, envoyDefaultLimit)}
	}

	active := cmp.Or(envoy.Connections, envoyDefaultLimit)
	waiting := cmp.Or(envoy.Pending, envoyDefaultLimit)

	return catalog.Limits{Requests: min(active+waiting, maxLimit)}
}

// QueuesRequests reports whether an upstream's max_connections makes Envoy hold requests that the mesh sends at once.
func QueuesRequests(envoy catalog.Limits, protocol catalog.Protocol) bool {
	return protocol == catalog.ProtocolHTTP && envoy.Connections != 0 && queues(envoy)
}

// queues reports whether HTTP/1.1 requests run out of connections before max_concurrent_requests rejects them.
func queues(envoy catalog.Limits) bool {
	return cmp.Or(envoy.Requests, envoyDefaultLimit) >= cmp.Or(envoy.Connections, envoyDefaultLimit)
}
