package dataplane

import (
	"cmp"
	"context"
	"net"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
)

// appKey names all that a connection to an application depends on. Where a new plan changes nothing of it, connections stay.
type appKey struct {
	local     string
	network   string
	protocol  catalog.Protocol
	authority string           // of a destination outside the mesh
	tls       proxy.OutsideTLS // zero for a plain connection
	limits    proxy.Limits
}

// application is what an inbound stands for, with the connections to it.
type application struct {
	pools
	local   string
	seeds   [2]string // of its network; zero for the proxy's own
	outside *outside  // nil for an application of this host
	// connect, if not nil, is in the place of local.
	connect func(context.Context) (*net.TCPConn, error)
}

func keyOfApp(in proxy.Inbound, limits proxy.Limits) appKey {
	key := appKey{local: in.Local, network: in.Network, protocol: in.Protocol.OrAuto(), limits: limits}
	if in.Outside != nil {
		key.authority = in.Outside.Authority
		if in.Outside.TLS != nil {
			key.tls = *in.Outside.TLS
		}
	}
	return key
}

func (p *Plane) compileInbound(s, before *snapshot, in proxy.Inbound) *inboundRoute {
	if in.Protocol == catalog.ProtocolTCP {
		// The definition on this host may say TCP while the service is HTTP by now, and is called so. Then each request is decided.
		in.Protocol = catalog.ProtocolAuto
	}
	key := keyOfApp(in, s.config.Limits)
	app := cmp.Or(s.apps[key], before.apps[key])
	if app == nil {
		address, timeout, o := in.Local, p.limits.ConnectTimeout, newOutside(in)
		if _, _, named := dial.SplitHost(address); named || o != nil && o.tls != nil {
			timeout = max(timeout, dial.HostTimeout)
		}
		app = &application{local: address, seeds: seedNames(in), outside: o}
		app.pools = p.newPools(s.limits.application(), in.Protocol, false, timeout, func(ctx context.Context, v httpVersion) (net.Conn, error) {
			return p.dialApp(ctx, app, v, nil)
		})
	}
	s.apps[key] = app
	name := flow.Service(in.Service)
	return &inboundRoute{
		Inbound: in, destination: name, policy: s.policies[name].compiled, app: app, leaf: s.leaves[in.Service],
		traffic: s.policies[name].spec.Traffic[in.Port],
	}
}
