package dataplane

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"time"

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
	pools atomic.Pointer[pools]
	// newPools is nil unless the application is reached by a name. renewed belongs to Plane.mu.
	newPools func() *pools
	renewed  time.Time

	local   string
	seeds   [2]string // of its network; zero for the proxy's own
	outside *outside  // nil for an application of this host
	// connect, if not nil, is in the place of local.
	connect func(context.Context) (*net.TCPConn, error)
}

// namedAge is how long the connections to a name get new requests. Under steady traffic they would never end, and so never follow the
// name to other addresses. The first new connection starts a lookup, and those of the next period have its answer.
const namedAge = 30 * time.Second

// givePools completes a new application.
func (p *Plane) givePools(app *application, named bool, limits Limits, protocol catalog.Protocol, timeout time.Duration) {
	newPools := func() *pools {
		return new(p.newPools(limits.application(), protocol, false, timeout, func(ctx context.Context, v httpVersion) (net.Conn, error) {
			return p.dialApp(ctx, app, v, nil)
		}))
	}
	app.pools.Store(newPools())
	if named {
		app.newPools, app.renewed = newPools, time.Now()
	}
}

// renew replaces the pools of a name when that is due. Requests in progress end on the old connections.
func (a *application) renew(now time.Time) {
	if a.newPools != nil && now.Sub(a.renewed) >= namedAge {
		a.renewed = now
		a.pools.Swap(a.newPools()).retire()
	}
}

func (a *application) retire() { a.pools.Load().retire() }

// renewNamed renews the pools of all applications and outside hosts.
func (s *snapshot) renewNamed(now time.Time) {
	for _, app := range s.apps {
		app.renew(now)
	}
	s.exits.mu.Lock()
	defer s.exits.mu.Unlock()
	for _, app := range s.exits.apps {
		app.renew(now)
	}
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
	app := p.compileApp(s, before, in, seedNames(in))
	name := flow.Service(in.Service)
	return &inboundRoute{
		Inbound: in, destination: name, policy: s.policies[name].compiled, app: app, leaf: s.leaves[in.Service],
		traffic: s.policies[name].spec.Traffic[in.Port],
	}
}

// compileApp returns the connections to the local address of an inbound. seeds are those of its network.
func (p *Plane) compileApp(s, before *snapshot, in proxy.Inbound, seeds [2]string) *application {
	key := keyOfApp(in, s.config.Limits)
	app := cmp.Or(s.apps[key], before.apps[key])
	if app == nil {
		address, timeout, o := in.Local, p.limits.ConnectTimeout, newOutside(in)
		_, _, named := dial.SplitHost(address)
		if named || o != nil && o.tls != nil {
			timeout = max(timeout, dial.HostTimeout)
		}
		app = &application{local: address, seeds: seeds, outside: o}
		p.givePools(app, named, s.limits, in.Protocol, timeout)
	}
	s.apps[key] = app
	return app
}
