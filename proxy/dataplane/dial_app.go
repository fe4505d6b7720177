package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// appDialer connects to the targets of inbounds: local applications, containers, and external hosts.
type appDialer struct {
	log      *slog.Logger
	limits   *Limits
	dialer   *dial.Dialer
	http2    *http2.Counters
	external *link.Registry // see connTable
	liveness *liveness.Monitor

	networks networks
	swap     swapWatch
}

// appKey holds everything that a connection to an application depends on. Connections survive a plan change that leaves it unchanged.
type appKey struct {
	local     string
	network   string
	protocol  catalog.Protocol
	authority string           // of a destination outside the mesh
	tls       proxy.OutsideTLS // zero for a plain connection
	relay     proxy.Relay
	limits    proxy.Limits
	staged    stagedPort
}

// application is the target of an inbound, together with its connection pools.
type application struct {
	pools atomic.Pointer[pools]
	// newPools is nil unless the application is reached by a name. renewed belongs to Plane.mu.
	newPools func() *pools
	renewed  time.Time

	// callers replaces pools for a port with an adoption stage, and is nil for other ports.
	callers *callerPools

	local   string
	seeds   [2]string // of its network; zero for the proxy's own
	outside *outside  // nil for an application of this host
	// connect, if not nil, is called instead of dialing local.
	connect func(context.Context) (*net.TCPConn, error)
}

// namedAge is how long connections to a host name are reused. Otherwise, under steady traffic, they would never close and never
// pick up DNS changes. The first new connection starts a lookup, and connections in the next period use its result.
const namedAge = 30 * time.Second

// initPools creates the connection pools of a new application.
func (d *appDialer) initPools(app *application, named bool, limits Limits, protocol catalog.Protocol, timeout time.Duration) {
	if app.outside == nil {
		limits.HTTP2.Budget = nil // too close to need wide windows
	}

	build := func() *pools {
		return new(newPools(d.http2, limits.application(), protocol, false, timeout, nil, func(ctx context.Context, v httpVersion) (net.Conn, error) {
			return d.dial(ctx, app, v, nil)
		}))
	}
	app.pools.Store(build())
	if named {
		app.newPools, app.renewed = build, time.Now()
	}
}

// renew replaces or drops the pools that are due. Requests in progress end on the old connections.
func (a *application) renew(now time.Time) {
	if a.callers != nil {
		a.callers.sweep(now)
	}

	if a.newPools != nil && now.Sub(a.renewed) >= namedAge {
		a.renewed = now
		a.pools.Swap(a.newPools()).retire()
	}
}

func (a *application) retire() {
	if a.callers != nil {
		a.callers.retire()
	}

	if a.pools.Load().retire(); a.outside != nil && a.outside.relay != nil {
		a.outside.relay.retire()
	}
}

// renewNamed renews the pools of all applications and outside hosts.
func (s *snapshot) renewNamed(now time.Time) {
	for _, app := range s.apps {
		app.renew(now)
	}
	s.egressState.mu.Lock()
	defer s.egressState.mu.Unlock()
	for _, app := range s.egressState.apps {
		app.renew(now)
	}
}

func keyOfApp(in proxy.Inbound, limits proxy.Limits) appKey {
	key := appKey{local: in.Local, network: in.Network, protocol: in.Protocol.OrAuto(), limits: limits}
	if in.Outside != nil {
		key.authority = in.Outside.Authority
		if in.Outside.Relay != nil {
			key.relay = *in.Outside.Relay
		}
		if in.Outside.TLS != nil {
			key.tls = *in.Outside.TLS
		}
	}
	return key
}

// compileApp returns the connections to the local address of an inbound. seeds are those of its network.
func (d *appDialer) compileApp(s, before *snapshot, in proxy.Inbound, seeds [2]string) *application {
	key := keyOfApp(in, s.config.Limits)
	key.staged = newStagedPort(in, s.swappedPorts)
	app := cmp.Or(s.apps[key], before.apps[key])
	if app == nil {
		address, timeout, o := in.Local, d.limits.ConnectTimeout, newOutside(in)
		_, _, named := dial.SplitHost(address)
		if named || o != nil && o.tls != nil {
			timeout = max(timeout, dial.HostTimeout)
		} else {
			// The dialer applies the connect timeout, and needs room to try again if this process was stalled.
			timeout += d.limits.HandshakeTimeout
		}
		app = &application{local: address, seeds: seeds, outside: o}
		d.initPools(app, named, s.limits, in.Protocol, timeout)

		if key.staged.address.IsValid() {
			app.callers = d.newCallerPools(key.staged, s.limits, in.Protocol, timeout)
		}
	}
	s.apps[key] = app
	return app
}

// dial connects to an inbound's target for HTTP version v. If v is 0, the connection is plain TCP and implements sock.Duplex. greeting
// is sent first, before TLS.
func (d *appDialer) dial(ctx context.Context, app *application, v httpVersion, greeting []byte) (net.Conn, error) {
	o := app.outside
	if err := d.resolve(ctx, app); err != nil {
		return nil, err
	}
	tc, err := d.connect(ctx, app)
	if err != nil {
		return nil, err // not a nil *net.TCPConn
	}
	if len(greeting) > 0 { // it fits into the empty buffer of the socket
		if _, err := tc.Write(greeting); err != nil {
			_ = tc.Close()
			return nil, err
		}
	}
	if o == nil {
		return sock.New(tc), nil
	}
	nc := d.external.AddExternal(sock.New(tc), d.liveness)
	if o.tls == nil {
		return nc, nil
	}
	l7.BeginTLS(ctx)
	conn, err := o.handshake(ctx, nc, v)
	o.logChange(d.log, err)
	if err != nil {
		_ = nc.Close()
		return nil, err
	}
	if v == 0 {
		return tlsStream{conn}, nil
	}
	return conn, nil
}

// resolve looks up the application's host name, if it has one. The dialer would do this too, but wouldn't report the lookup time.
func (d *appDialer) resolve(ctx context.Context, app *application) error {
	host, _, named := dial.SplitHost(app.local)
	if !named {
		return nil
	}
	defer l7.Resolved(ctx)
	limited, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	_, err := d.dialer.Addresses(limited, host)
	return err
}

// connect opens a TCP connection to an application, in the network that it is in.
func (d *appDialer) connect(ctx context.Context, app *application) (*net.TCPConn, error) {
	if app.connect != nil {
		return app.connect(ctx)
	}
	if app.seeds == [2]string{} {
		return d.dialer.TCP(ctx, app.local)
	}
	d.networks.mu.Lock()
	inside := d.networks.all[app.seeds]
	d.networks.mu.Unlock()
	if inside == nil {
		return nil, errNoSeeds
	}
	to, err := netip.ParseAddrPort(app.local)
	if err != nil {
		return nil, err
	}
	return d.dialer.In(ctx, inside.Network, to)
}
