package consulimport

import (
	"cmp"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// An upstreamCall is an upstream of a sidecar in any datacenter.
type upstreamCall struct {
	source, destination catalog.Name
	// from is the sidecar's datacenter, and to is the datacenter that the upstream names, or else the same.
	from, to string
}

// readCall records an upstream, unless it leaves the federation or names a prepared query.
func (m *consulModel) readCall(datacenter string, source catalog.Name, upstream consul.Object) {
	if upstream.Has("DestinationPeer") || upstream.Text("DestinationType") == string(api.UpstreamDestTypePreparedQuery) {
		return
	}

	namespace := cmp.Or(upstream.Text("DestinationNamespace"), source.Namespace)
	m.calls = append(m.calls, upstreamCall{
		source: source, destination: m.names.name(namespace, upstream.Text("DestinationName")),
		from: datacenter, to: cmp.Or(strings.ToLower(upstream.Text("Datacenter")), datacenter),
	})
}

// readRemoteCalls records the upstreams of the sidecars in other datacenters.
func (m *consulModel) readRemoteCalls(catalogs map[string]*remoteCatalog) {
	for datacenter, remote := range catalogs {
		for _, sidecar := range remote.sidecars {
			proxy := sidecar.Anew().Object("Proxy")
			source := m.names.name(sidecar.Text("Namespace"), proxy.Text("DestinationServiceName"))

			for _, upstream := range proxy.Objects("Upstreams") {
				m.readCall(datacenter, source, upstream)
			}
		}
	}
}

func (m *consulModel) readExports(entry consul.Object) {
	for _, service := range entry.Objects("Services") {
		name := m.names.name(service.Text("Namespace"), service.Text("Name"))
		for _, consumer := range service.Objects("Consumers") {
			put(m.exports, name, cmp.Or(consumer.Text("Peer"), consumer.Text("PeerName")), true)
		}
	}
}

// isExported reports whether Consul exports a service to a cluster peer.
func (m *consulModel) isExported(service catalog.Name, peer string) bool {
	patterns := covering(service)

	return slices.ContainsFunc(patterns[:], func(pattern catalog.Name) bool { return m.exports[pattern][peer] })
}

// peerMesh returns the peer mesh that replaces a remote target's datacenter or cluster peer, or "" if it has neither.
func (t chainTarget) peerMesh() string {
	if name := cmp.Or(t.clusterPeer, t.datacenter); name != "" {
		return peerName(name)
	}

	return ""
}

// chainSettings returns the parts of a service's config entries that affect upstreams to it in some datacenters, by name.
func (m *consulModel) chainSettings(name catalog.Name, datacenters []string) map[string]any {
	settings := map[string]any{}

	for kind, fields := range map[string][]string{
		api.ServiceRouter:   {"Routes"},
		api.ServiceSplitter: {"Splits"},
		api.ServiceResolver: {"Redirect", "DefaultSubset", "Failover", "LoadBalancer", "ConnectTimeout", "RequestTimeout"},
	} {
		entry, exists := m.entries[kind][name]
		for _, field := range fields {
			if exists && entry.Has(field) {
				settings[field] = valueOf(entry, field)
			}
		}
	}

	if !slices.ContainsFunc(datacenters, func(datacenter string) bool { return m.failsOverFrom(name, datacenter) }) {
		delete(settings, "Failover")
	}

	return settings
}

// failsOverFrom reports whether a service's failover has any target other than the service itself in a datacenter.
func (m *consulModel) failsOverFrom(name catalog.Name, datacenter string) bool {
	for _, targets := range m.resolvers[name].failover {
		for _, to := range targets {
			if to.service != name || to.subset+to.clusterPeer != "" || cmp.Or(to.datacenter, datacenter) != datacenter {
				return true
			}
		}
	}

	return false
}
