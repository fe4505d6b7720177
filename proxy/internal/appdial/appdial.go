// Package appdial dials and pools the connections that leave the mesh: to local applications, containers and external hosts. It also
// chooses the source address that an application sees.
package appdial

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// Dialer connects to applications and external hosts. Set its fields before the first call. It is then safe for concurrent use.
type Dialer struct {
	Log *slog.Logger
	TCP *dial.Dialer
	// Egress is for the hosts of egress rules. Callers choose those names, so it needs its own resolver cache.
	Egress   *dial.Dialer
	External *link.Registry // gets the connections to external hosts
	Liveness *liveness.Monitor
	// Slack is the time that pools allow beyond TCP.Timeout, so that TCP can try again if this process was stalled.
	Slack      time.Duration
	RelayPools http2.PoolConfig

	Networks Networks
	own      egress.LocalAddresses
}

// Key holds everything that a connection to an application depends on. Connections survive a plan change that leaves it unchanged.
type Key struct {
	local     string
	network   string
	protocol  catalog.Protocol
	authority string           // of a destination outside the mesh
	tls       proxy.OutsideTLS // zero for a plain connection
	relay     proxy.Relay
	limits    proxy.Limits
	staged    stagedPort
	fallback  string
}

// WithFallback returns the key of an application in the proxy's network that is dialed at a second address if its own refuses.
func (k Key) WithFallback(address string) Key {
	k.fallback = address
	return k
}

// App is an application or an external host, together with its connection pools. The exported fields are read-only.
type App struct {
	Local   string         // the address to dial
	Seeds   [2]string      // of its network; zero for the proxy's own
	Callers *CallerPools   // replaces Pools for a port with an adoption stage; nil for other ports
	Relay   *Relay         // nil if the proxy connects directly
	Parent  *egress.Parent // nil unless requests are addressed to a parent proxy

	pools    atomic.Pointer[httppool.Pools]
	newPools func() *httppool.Pools // nil unless the application is reached by a name
	renewed  time.Time
	outside  *outside // nil for an application of this host
	// connect, if not nil, is called instead of dialing Local.
	connect func(context.Context) (*sock.Conn, error)

	ingress *ingressApps   // nil unless connections to Local may come from localhost
	source  *ingressSource // nil unless this is a result of ForIngress
}

// namedAge is how long connections to a host name are reused. Otherwise, under steady traffic, they would never close and never
// pick up DNS changes. The first new connection starts a lookup, and connections in the next period use its result.
const namedAge = 30 * time.Second

// initPools creates the connection pools of a new application.
func (d *Dialer) initPools(app *App, named bool, cfg http2.PoolConfig, protocol catalog.Protocol) {
	build := func() *httppool.Pools {
		return new(httppool.New(cfg, protocol, func(ctx context.Context, v httppool.Version) (net.Conn, error) {
			return d.Dial(ctx, app, v, nil)
		}))
	}
	app.pools.Store(build())
	if named {
		app.newPools, app.renewed = build, time.Now()
	}
}

// Renew replaces or drops the pools that are due. Requests in progress end on the old connections. Calls must not overlap.
func (a *App) Renew(now time.Time) {
	if a.Callers != nil {
		a.Callers.sweep(now)
	}

	a.ingress.each(func(app *App) { app.Renew(now) })

	if a.newPools != nil && now.Sub(a.renewed) >= namedAge {
		a.renewed = now
		a.pools.Swap(a.newPools()).Retire()
	}
}

// Retire closes idle connections now, and the others when they become idle.
func (a *App) Retire() {
	if a.Callers != nil {
		a.Callers.retire()
	}

	a.ingress.retire()
	a.Pools().Retire()
	if a.Relay != nil {
		a.Relay.retire()
	}
}

// Pools returns the current pools.
func (a *App) Pools() *httppool.Pools { return a.pools.Load() }

// EachPool calls visit for Pools, for the pools in Callers, and for those of ForIngress.
func (a *App) EachPool(visit func(*httppool.Pools)) {
	visit(a.Pools())
	a.ingress.each(func(app *App) { visit(app.Pools()) })
	if a.Callers != nil {
		a.Callers.each(visit)
	}
}

// KeyOf returns the key of an inbound's target. swappedPorts comes from SwapWatch.UsablePorts.
func KeyOf(in proxy.Inbound, limits proxy.Limits, swappedPorts []string) Key {
	key := Key{local: in.Local, network: in.Network, protocol: in.Protocol.OrAuto(), limits: limits, staged: newStagedPort(in, swappedPorts)}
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

// NewApp returns the target of an inbound, with empty pools. seeds are those of its network.
func (d *Dialer) NewApp(in proxy.Inbound, key Key, seeds [2]string, cfg http2.PoolConfig) *App {
	app := &App{Local: in.Local, Seeds: seeds, outside: newOutside(in)}
	if in.Outside == nil {
		cfg.HTTP2.Budget = nil // too close to need wide windows
	} else if in.Outside.Relay != nil {
		app.Relay = &Relay{spec: *in.Outside.Relay, callers: map[spiffe.ID]*App{}}
	}

	if key.fallback != "" {
		app.connect = func(ctx context.Context) (*sock.Conn, error) { return d.dialEither(ctx, in.Local, key.fallback) }
	}

	host, _, named := dial.SplitHost(in.Local)
	cfg.ConnectTimeout = d.TCP.Timeout + d.Slack
	if named || in.Outside != nil && in.Outside.TLS != nil {
		cfg.ConnectTimeout = max(d.TCP.Timeout, dial.HostTimeout)
	}

	d.initPools(app, named, cfg, in.Protocol)

	if address, _ := netip.ParseAddr(host); named || dial.IsLocalhost(address) {
		app.ingress = &ingressApps{byLink: map[netip.Addr]*App{}, build: func(link netip.Addr) *App {
			variant := &App{Local: app.Local, Seeds: seeds, outside: app.outside, source: &ingressSource{link: link}}
			d.initPools(variant, named, cfg, in.Protocol)

			return variant
		}}
	}

	if key.staged.Address.IsValid() {
		app.Callers = d.newCallerPools(key.staged, cfg, in.Protocol)
		if in.Dialed != nil {
			app.Callers.dialed = &dialedPort{stagedPort: key.staged, DialedAddresses: *in.Dialed, host: d}
		}
	}
	return app
}

// Dial connects to an inbound's target for HTTP version v. If v is 0, the connection is plain TCP and implements sock.Duplex. greeting
// is sent first, before TLS.
func (d *Dialer) Dial(ctx context.Context, app *App, v httppool.Version, greeting []byte) (net.Conn, error) {
	o := app.outside
	if err := d.resolve(ctx, app); err != nil {
		return nil, err
	}
	connect := d.connect
	if app.source != nil {
		connect = d.connectForIngress
	}
	tc, err := connect(ctx, app)
	if err != nil {
		return nil, err // not a nil *sock.Conn
	}
	if len(greeting) > 0 { // it fits into the empty buffer of the socket
		if _, err := tc.Write(greeting); err != nil {
			_ = tc.Close()
			return nil, err
		}
	}
	if o == nil {
		return tc, nil
	}
	nc := link.NewExternal(d.External, tc, d.Liveness)
	if o.tls == nil {
		return nc, nil
	}
	l7.BeginTLS(ctx)
	conn, err := o.handshake(ctx, nc, v)
	o.logChange(d.Log, err)
	if err != nil {
		_ = nc.Close()
		return nil, err
	}
	if v == 0 {
		return sock.TLSConn{Conn: conn}, nil
	}
	return conn, nil
}

// resolve looks up the application's host name, if it has one. The dialer would do this too, but wouldn't report the lookup time.
func (d *Dialer) resolve(ctx context.Context, app *App) error {
	host, _, named := dial.SplitHost(app.Local)
	if !named {
		return nil
	}
	defer l7.Resolved(ctx)
	limited, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	_, err := d.TCP.Addresses(limited, host)
	return err
}

// connect opens a TCP connection to an application, in the network that it is in.
func (d *Dialer) connect(ctx context.Context, app *App) (*sock.Conn, error) {
	if app.connect != nil {
		return app.connect(ctx)
	}
	if app.Seeds == [2]string{} {
		return d.TCP.TCP(ctx, app.Local)
	}
	d.Networks.mu.Lock()
	inside := d.Networks.all[app.Seeds]
	d.Networks.mu.Unlock()
	if inside == nil {
		return nil, ErrNoSeeds
	}
	to, err := netip.ParseAddrPort(app.Local)
	if err != nil {
		return nil, err
	}
	return d.TCP.In(ctx, inside.Network, to)
}

func (d *Dialer) dialEither(ctx context.Context, address, fallback string) (*sock.Conn, error) {
	conn, err := d.TCP.TCP(ctx, address)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return d.TCP.TCP(ctx, fallback)
	}

	return conn, err
}
