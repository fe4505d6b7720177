package plan

import (
	"cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// transport fits the listener of an upstream to its protocol, and reports whether it may be opened.
func (b *builder) transport(l *proxy.Listener, u catalog.Upstream) bool {
	if c := b.clusters[l.Cluster]; len(c.Endpoints) > 0 && !c.Protocol.SameTransport(u.Protocol) {
		b.problem(l.Name, `port %s of %s is %s, and the upstream is %s: write protocol = "udp" in both, or in neither`,
			c.Port, u.Ref().Short(), c.Protocol, cmp.Or(u.Protocol, catalog.ProtocolTCP))
	}
	if u.Protocol != catalog.ProtocolUDP {
		return true
	}
	if len(l.Workloads) > 0 {
		// Any process can give its datagrams the source of another one on loopback.
		b.problem(l.Name, "a local UDP port can't tell the service's workload from other processes: use capture, or a network of its own")
		return false
	}
	l.Kind = proxy.ListenDatagram
	return true
}
