package plan

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy"
)

// FindUpstreams reports, for each local instance of the test's source, whether it can call the destination.
func FindUpstreams(
	config proxy.Config, services []source.Service, test observation.UpstreamTest,
) (results []observation.UpstreamResult) {
	instances := slices.DeleteFunc(slices.Clone(services), func(s source.Service) bool {
		return s.Definition.Ref() != test.Source
	})

	// Instances in one network share their listeners.
	listenersIn := map[string][]string{}
	for _, s := range instances {
		network := s.Network.Name()
		for _, u := range s.Definition.Upstreams {
			if u.Ref() == test.Destination && u.Peer() == test.Peer {
				listenersIn[network] = append(listenersIn[network], upstreamAddress(u))
			}
		}
	}

	// Routes, failover, authorizers and gateway sites add clusters that no upstream names.
	prefix := proxy.ClusterName(test.Source, test.Destination, "")
	indirect := len(listenersIn) == 0 && slices.ContainsFunc(config.Clusters, func(c proxy.Cluster) bool {
		return strings.HasPrefix(c.Name, prefix) && PeerOf(c) == test.Peer
	})

	for _, s := range instances {
		result := observation.UpstreamResult{Origin: originOf(s)}
		if !indirect && !needsNoUpstream(config, s) {
			result.Listeners = listenersIn[s.Network.Name()]
			result.Missing = len(result.Listeners) == 0
		}

		results = append(results, result)
	}

	return results
}

// upstreamAddress returns the address or socket at which a caller reaches an upstream.
func upstreamAddress(u catalog.Upstream) string {
	if u.LocalSocket != "" {
		return u.LocalSocket
	}

	return net.JoinHostPort(cmp.Or(u.LocalAddress, catalog.DefaultAddress), strconv.Itoa(int(u.LocalPort)))
}

// needsNoUpstream reports whether an instance chooses its destinations call by call, or connects without the proxy.
func needsNoUpstream(config proxy.Config, s source.Service) bool {
	d := s.Definition
	native := d.Certificate != nil || s.ConnectNative()
	wildcard := s.Ingress != nil && len(s.Ingress.Wildcard) > 0

	captured := slices.ContainsFunc(config.Listeners, func(l proxy.Listener) bool {
		owner := catalog.Name{Namespace: l.Source.Namespace, Name: l.Source.Name}
		return l.Kind == proxy.ListenCaptured && owner == d.Ref()
	})

	// An adoption's stage decides how an adoptable service calls, and Consul's sidecars call for a guest.
	return native || wildcard || captured || d.ForwardProxy != nil || d.Adoptable || s.Guest && len(d.Upstreams) == 0
}

func originOf(s source.Service) observation.Origin {
	inNomad := s.Tenancy != catalog.Tenancy{}

	switch {
	case s.Definition.Gateway != nil || s.Ingress != nil:
		return observation.OriginGateway
	case s.Lasting:
		return observation.OriginFile
	case s.Guest:
		return ""
	case inNomad && s.HasConsulID():
		return observation.OriginNomadConnect
	case inNomad:
		return observation.OriginNomadTags
	case s.Registration != nil:
		return observation.OriginConsulAPI
	default:
		return observation.OriginLabels
	}
}
