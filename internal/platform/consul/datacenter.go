package consul

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// DefaultDatacenter is the name of a datacenter whose operator has not configured one.
const DefaultDatacenter = "dc1"

// UpstreamPeer returns the peer mesh that serves an upstream with the given datacenter and destination_peer, or "" for
// this mesh. local is this datacenter's name. If it is empty, every named datacenter is another one.
//
// The peer doesn't have to exist. Calls then fail instead of reaching the local service of the same name.
func UpstreamPeer(datacenter, destinationPeer, local string) string {
	switch {
	case destinationPeer != "":
		return Label(destinationPeer)
	case datacenter == "" || strings.EqualFold(datacenter, local):
		return ""
	default:
		return Label(datacenter)
	}
}

// UpstreamDatacenters holds the datacenters that a service's upstreams specify, by listener. It is separate from the
// definition because the local datacenter's name can be unknown, or change after the service was read.
type UpstreamDatacenters map[string]string

// Add records the datacenter that an upstream specifies, if any. An upstream with a peer ignores its datacenter.
func (d *UpstreamDatacenters) Add(u catalog.Upstream, datacenter string) {
	if datacenter == "" || u.Peer() != "" {
		return
	}

	if *d == nil {
		*d = UpstreamDatacenters{}
	}

	(*d)[listenerOf(u)] = datacenter
}

// Of returns the datacenter that an upstream specifies, or "".
func (d UpstreamDatacenters) Of(u catalog.Upstream) string { return d[listenerOf(u)] }

// Resolve returns a copy of upstreams in which those for datacenters other than local are PEER:service.
func (d UpstreamDatacenters) Resolve(upstreams []catalog.Upstream, local string) []catalog.Upstream {
	resolved := slices.Clone(upstreams)
	for i, u := range resolved {
		if u.Peer() == "" {
			resolved[i].Service = catalog.WithPeer(UpstreamPeer(d.Of(u), "", local), u.Service)
		}
	}

	return resolved
}

func listenerOf(u catalog.Upstream) string {
	address := cmp.Or(u.LocalAddress, catalog.DefaultAddress)

	return cmp.Or(u.LocalSocket, net.JoinHostPort(address, strconv.Itoa(int(u.LocalPort))))
}
