package plan

import (
	"net"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// LocalhostAddresses returns the loopback addresses at which a closed port can be called. Debian maps the host's name to 127.0.1.1.
func LocalhostAddresses() []netip.Addr {
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.AddrFrom4([4]byte{127, 0, 1, 1}), netip.IPv6Loopback()}
}

// localhostLink returns the proxy.LocalhostRoute.Link for one of LocalhostAddresses.
func localhostLink(dialed netip.Addr) netip.Addr {
	link := netip.AddrFrom4([4]byte{127, 74, 43, 1})
	for range slices.Index(LocalhostAddresses(), dialed) {
		link = link.Next()
	}

	return link
}

// addLocalhostRoutes lets callers on this host reach an inbound at its adopted loopback addresses.
func addLocalhostRoutes(b *builder, d catalog.Definition, in *proxy.Inbound) {
	for _, adopted := range b.in.Adopted {
		target := adopted.Target
		if !adopted.Address.Addr().IsLoopback() || target.Service != d.Ref() || target.ID != d.ID || target.Port != in.Port {
			continue
		}

		link := localhostLink(adopted.Address.Addr())
		in.Localhost = append(in.Localhost, proxy.LocalhostRoute{Link: link, Local: adopted.Address})

		if !meshListensEverywhere(b) {
			name := MeshListener + "/" + link.String()
			b.listeners[name] = proxy.Listener{Name: name, Kind: proxy.ListenMesh, Address: meshPortAt(b, link)}
		}
	}
}

func meshListensEverywhere(b *builder) bool {
	host, _, _ := net.SplitHostPort(b.in.MeshListen) // it was validated
	address, err := netip.ParseAddr(host)

	return err != nil || address.IsUnspecified()
}

func meshPortAt(b *builder, address netip.Addr) string {
	_, port, _ := net.SplitHostPort(b.in.MeshListen) // it was validated

	return net.JoinHostPort(address.String(), port)
}

// localhostCluster returns the cluster for an adopted loopback address, given the one for its instance.
func localhostCluster(b *builder, cluster proxy.Cluster, adopted AdoptedAddress) proxy.Cluster {
	cluster.Name += "@" + adopted.Address.Addr().String()
	if cluster.Denied != "" {
		return cluster
	}

	// The instance is on this host, so calls must not depend on its registration.
	target := adopted.Target
	endpoint := proxy.Endpoint{
		Instance: target.ID, Node: target.Node, Weight: 1,
		ServerName: proxy.ServerName(target.Port, target.ID, target.Service.Name, target.Service.Namespace),
	}
	if len(cluster.Endpoints) > 0 {
		endpoint = cluster.Endpoints[0]
	}

	endpoint.Address = meshPortAt(b, localhostLink(adopted.Address.Addr()))
	cluster.Endpoints = []proxy.Endpoint{endpoint}

	return cluster
}

// ConnectionPolicy returns the policy of a local service if its intentions alone decide who may connect. Otherwise it returns nil,
// which denies every caller. The result depends only on the view.Intentions topic.
func ConnectionPolicy(seen *view.Snapshot, trustDomain string, service catalog.Name) *intentions.Policy {
	spec := ServicePolicy(seen, trustDomain, service)
	if spec.Admission.ExtAuthz != nil || len(spec.Admission.Filters) > 0 {
		return nil
	}

	policy, _ := spec.Compile(trustDomain) // nil on an error

	return policy
}
