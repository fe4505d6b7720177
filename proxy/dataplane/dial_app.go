package dataplane

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// compileApp returns the connections to the local address of an inbound. seeds are those of its network.
func (c *compiler) compileApp(in proxy.Inbound, seeds [2]string) *appdial.App {
	if in.Staged {
		c.use(swappedPortsInput{})
	}
	return c.appWithKey(in, appdial.KeyOf(in, c.s.config.Limits, c.s.swappedPorts), seeds)
}

func (c *compiler) appWithKey(in proxy.Inbound, key appdial.Key, seeds [2]string) *appdial.App {
	app := sharedState(c, key, func() *appdial.App { return c.plane.appDialer.NewApp(in, key, seeds, c.s.appPools) })
	c.s.apps[app] = true
	return app
}

// eachApp calls visit for every application and external host.
func (s *snapshot) eachApp(visit func(*appdial.App)) {
	for app := range s.apps {
		visit(app)
	}
	s.egressHosts.Each(visit)
}

// dialApp connects a TCP session to an inbound's target. greeting is sent first. The connection implements sock.Duplex.
// If the caller's address can't be preserved, the reason is recorded in c.cause.
func (c *connection) dialApp(ctx context.Context, d *appdial.Dialer, in *inboundRoute, greeting []byte) (conn net.Conn, err error) {
	if app := in.appFor(c, &c.origin); app != nil {
		return d.Dial(ctx, app, 0, greeting)
	}

	switch app := in.app; {
	case app.Relay != nil:
		return app.Relay.Dial(ctx, c.source, "")
	case app.Callers != nil: // here and below, the port can't also have proxy_protocol, so there is no greeting
		conn, err = d.DialFrom(ctx, in.stagedSource(c, c.origin, nil))
	case in.PreserveCallerAddress:
		conn, err = d.DialAs(ctx, c.origin, &in.Inbound)
	default:
		return d.Dial(ctx, app, 0, greeting)
	}
	if err != nil {
		c.cause, c.dialErr = err.Error(), err
	}
	return conn, err
}

// appFor returns the target for a call that the application must not see like other calls to the port, or nil.
func (in *inboundRoute) appFor(c *connection, from *appdial.Origin) *appdial.App {
	switch app := in.app; {
	case !from.ViaIngress():
		return in.localhostApp(from)
	case app.Relay != nil:
		return nil
	case in.IngressFromLocalhost, in.ProxyProtocol: // applications usually accept a PROXY header only from localhost
		return app
	case in.PreserveCallerAddress, app.Callers != nil && !app.Callers.Source(*from, isRelay(c, in)).IsLoopback():
		return nil // the application sees the caller's address, or a placeholder
	default:
		return app.ForIngress(from.Local)
	}
}

// stagedSource chooses the source address for a request to a staged port, or for a TCP session if r is nil.
func (in *inboundRoute) stagedSource(c *connection, from appdial.Origin, r *request) appdial.Source {
	source := in.app.Callers.Source(from, isRelay(c, in))
	if source.Swapped {
		c.noteSwap(in, r)
	}

	return source
}

// upstream returns the application's pool for a request, and whether its responses block (HTTP/1).
func (in *inboundRoute) upstream(r *request) (up l7.Upstream, blocks bool) {
	from := &r.conn.origin
	if len(r.ex.Mesh.Client) > 0 {
		from = new(*from)
		from.Relayed = appdial.ParseRelayed(view(r.ex.Mesh.Client))
	}

	ps := in.app.Pools()
	if app := in.appFor(r.conn, from); app != nil {
		ps = app.Pools()
	} else if in.app.Callers != nil {
		ps = stagedPools(r, *from)
	} else if in.PreserveCallerAddress && from.ViaIngress() { // only sessions have the caller's address
		ps = in.app.ForIngress(from.Local).Pools()
	}

	if len(r.ex.Mesh.Ticket) > 0 {
		ps = cmp.Or(r.plane.reservations.poolsFor(r), ps)
	}

	if in.appVersion(r.version) == v2 {
		return ps.HTTP2, false
	}
	return ps.HTTP1, true
}

// appVersion returns the application's declared HTTP version, or the caller's version if none is declared.
func (in *inboundRoute) appVersion(caller httpVersion) httpVersion {
	switch in.Protocol.OrAuto() {
	case catalog.ProtocolHTTP:
		return v1
	case catalog.ProtocolHTTP2, catalog.ProtocolGRPC:
		return v2
	default:
		return caller
	}
}

// stagedPools returns the connections for the caller of a request to a staged port.
func stagedPools(r *request, from appdial.Origin) *httppool.Pools {
	if len(r.ex.Mesh.Dialed) > 0 {
		from.Dialed, _ = netip.ParseAddrPort(view(r.ex.Mesh.Dialed)) // an invalid address counts as none
	}

	return r.in.app.Callers.Get(r.in.stagedSource(r.conn, from, r), r.routing.now)
}

// isRelay reports whether c comes from a gateway that may relay its clients' addresses to the port.
func isRelay(c *connection, in *inboundRoute) bool {
	return slices.Contains(in.AddressRelays, c.source)
}

// proxyHeaderSource returns the source address for the PROXY header of a session that arrived on link.
func proxyHeaderSource(c *connection, in *inboundRoute, socket net.Conn) netip.AddrPort {
	source := c.origin.ShownAddress(isRelay(c, in))
	if in.IngressFromLocalhost {
		source = c.origin.TrustedAddress(isRelay(c, in))
	}

	return netip.AddrPortFrom(source, addrPort(socket.RemoteAddr()).Port())
}

// relayClient adds a gateway client's address to a request. The client's own mesh headers are already gone.
func relayClient(head *l7.Head, address []byte) {
	if len(address) > 0 {
		head.Fields = append(head.Fields, http1.Field{Name: bytesOf(l7.FieldClient), Value: address, ID: http1.MeshHeader})
	}
}

// withRelayedClient makes the session that is opened with the returned context relay the address of a gateway's client.
func withRelayedClient(ctx context.Context, in *ingressConn) context.Context {
	client := in.socket
	if in.site.SendProxyProtocol {
		client = netip.IPv6Loopback() // the application must see the gateway, in order to trust its PROXY header
	}

	return link.WithOpen(ctx, meshlink.Open{Client: client})
}

// An application whose accept queue is full drops connection attempts, and a direct client keeps trying until its kernel gives up. The
// destination's proxy does the same for a request that has no other instance to try, and for a caller that can't read receipts.
// Otherwise, it reports the first timeout.

func dialTimedOut(err error) bool {
	failure, ok := errors.AsType[*net.OpError](err)

	return ok && failure.Op == "dial" && failure.Timeout()
}

// mayAcceptLater reports whether to repeat a connection attempt that failed with err, for a call that waits until a deadline.
func mayAcceptLater(err error, deadline time.Time) bool {
	return dialTimedOut(err) && time.Now().Before(deadline)
}

// waitsForApp reports whether a request that failed with err should be handed to the application's pool again.
func (s *deliverStage) waitsForApp(err error) bool {
	r := s.r
	directEgress := r.in.Egress && r.conn.forwarder != nil // there is no other instance to try
	if len(r.ex.Mesh.Wait) == 0 && !directEgress || l7.AsError(err).Reason != l7.ConnectFailed || r.try.call.Sent() {
		return false
	}

	limit, ok := parseTimeout(r.ex.Mesh.Wait)
	if !ok {
		limit = kernelConnectTimeout
	}

	return mayAcceptLater(err, r.ex.Record.Start.Add(limit)) && !r.isCanceled() && !r.ex.Client.Gone()
}

// awaitApp is dialApp, repeated while the application's accept queue is full and the caller is still connected. Only callers
// that ask for no receipt, such as Envoy, need that.
func (c *connection) awaitApp(ctx context.Context, d *appdial.Dialer, in *inboundRoute, alpn string, greeting []byte) (net.Conn, error) {
	for {
		app, err := c.dialApp(ctx, d, in, greeting)
		if err == nil || alpn == link.TCPReceipt || !mayAcceptLater(err, c.started.Add(kernelConnectTimeout)) || ctx.Err() != nil || c.clientLeft(sock.ClosedByPeer) {
			return app, err
		}

		c.cause, c.dialErr = "", nil
	}
}

// swapGrace is how long calls may continue once the plan announces that the kernel's address rules are going away. The agent waits
// longer than that, plus a sweep, before it removes them.
const swapGrace = 500 * time.Millisecond

// swapUse records that an inbound connection's calls depend on the kernel's address rules. connection.mu guards it.
type swapUse struct {
	app      string    // as in proxy.Config.SwappedPorts
	unlisted time.Time // when the plan stopped listing app
}

// noteSwap records that a request depends on the rules, or a TCP session if r is nil.
func (c *reviewState) noteSwap(in *inboundRoute, r *request) {
	if in.PreserveCallerAddress { // this setting's rules don't depend on an adoption stage
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.swap == nil {
		c.swap = &swapUse{}
	}

	c.swap.app = in.Local
	if r != nil {
		r.swapped = true
	}
}

// reviewSwap is connection.review for the calls that depend on the rules. They must be reset while the rules can still deliver the
// reset, or both ends would hang. c.mu must be held.
func (c *connection) reviewSwap(now time.Time, s *snapshot) (reason Reason, streams int) {
	use := c.swap

	switch {
	case use == nil:
		return "", 0
	case slices.Contains(s.swappedPorts, use.app):
		use.unlisted = time.Time{}
		return "", 0
	case use.unlisted.IsZero():
		use.unlisted = now
		return "", 0
	case now.Sub(use.unlisted) < swapGrace:
		return "", 0
	case !c.isHTTP:
		return ReasonRemoved, 0
	}

	for r := c.requests; r != nil; r = r.after {
		if !r.swapped || r.cut {
			continue
		}

		if !c.shared {
			return ReasonRemoved, 0
		}

		r.Cancel(abortReason(ReasonRemoved))
		r.cut = true
		streams++
	}

	return "", streams
}
