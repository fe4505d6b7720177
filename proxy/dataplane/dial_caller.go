package dataplane

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/meshd/meshd/proxy/sock"
)

var errNotLoopback = errors.New("preserve_caller_address requires an application on a loopback address in the proxy's network")

// dialSession connects a TCP session to an inbound's target. greeting is sent first. The connection implements sock.Duplex.
// If the caller's address can't be preserved, the reason is recorded in c.cause.
func (d *appDialer) dialSession(ctx context.Context, c *connection, in *inboundRoute, greeting []byte) (net.Conn, error) {
	if o := in.app.outside; o != nil && o.relay != nil {
		return o.relay.dial(ctx, c.source, "")
	}
	if !in.PreserveCallerAddress && in.app.callers == nil {
		return d.dial(ctx, in.app, 0, greeting)
	}
	tc, err := d.connectAs(ctx, c, in)
	if err != nil {
		c.cause, c.dialErr = err.Error(), err
		return nil, err
	}
	return sock.New(tc), nil // no greeting: the port can't also have proxy_protocol
}

// connectAs connects to an application so that it sees the caller's address. It never falls back to the proxy's address, because
// applications often trust localhost.
func (d *appDialer) connectAs(ctx context.Context, c *connection, in *inboundRoute) (*net.TCPConn, error) {
	if in.app.callers != nil {
		port := in.app.callers.port

		source := port.source(c.origin, isRelay(c, in))
		if source.swapped {
			noteSwap(c, in, nil)
		}

		return d.connectFrom(ctx, source, port.address)
	}

	caller := c.origin.remote
	app, _ := netip.ParseAddrPort(in.Local) // a hostname gives the zero value
	app = netip.AddrPortFrom(app.Addr().Unmap().WithZone(""), app.Port())
	switch {
	case !app.Addr().IsLoopback() || in.Network != "" || in.Outside != nil:
		return nil, errNotLoopback
	case !caller.IsValid() || caller.Is4() != app.Addr().Is4():
		return nil, fmt.Errorf("cannot preserve the caller's address %s on a connection to %s: set the service's address to a loopback address of the same IP family", caller, app)
	}

	return d.connectFrom(ctx, appSource{shown: caller, swapped: !caller.IsLoopback() && caller != c.origin.local}, app)
}

// connectFrom connects to an application on a loopback address.
func (d *appDialer) connectFrom(ctx context.Context, source appSource, app netip.AddrPort) (*net.TCPConn, error) {
	caller := source.shown
	if !source.swapped {
		return d.dialer.From(ctx, caller, app)
	}

	tc, err := d.dialer.AsCaller(ctx, caller, app)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s as %s (check that the application is listening and that traffic capture is on): %w", app, caller, err)
	}
	return tc, nil
}
