// Package xds lets Envoy and gRPC's own clients carry the traffic of a host.
//
// [Translate] makes Envoy's resources of a plan, and [Serve] brings them to an Envoy by
// incremental ADS. [Proxyless] serves gRPC clients the upstreams of their own service, and no keys.
//
// No request passes Envoy that mesh-proxy denies: where Envoy can't decide exactly, it denies. See
// DESIGN.md. Only the program meshd may link this package.
package xds
