package dataplane

import (
	"context"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/l7"
)

// httpVersion is the version of HTTP on a connection.
type httpVersion = httppool.Version

const (
	v1 = httppool.V1
	v2 = httppool.V2
)

// inboundHandler forwards the requests of other proxies to the local application, if the policy allows.
type inboundHandler struct {
	p *Plane
	v httpVersion
}

// Handle implements l7.Handler.
func (h inboundHandler) Handle(ex *l7.Exchange) l7.Response {
	c, _ := ex.Conn.User.(*connection) // as serveMesh has set it
	r := h.p.begin(c, ex, h.v)
	in := r.ask(h.p)
	if in == nil {
		// With this reason, the caller's proxy tries another instance.
		return r.refuse(&l7.Error{Reason: l7.ConnectFailed, Detail: "the instance was removed", Err: errUnknownName})
	}
	r.edge, r.target = c.edge, in.Service
	ex.Record.Destination, ex.Record.Endpoint = in.destination, in.Instance
	ex.Record.Rule = r.decision.Rule
	h.p.telemetry.decided(context.Background(), c, in.destination, r.decision)
	c.observeInbound(&r.subject, in, &r.forPolicy)
	if !r.decision.Allowed {
		return r.refuse(r.denial(in))
	}
	if plainUpgrade(ex.Upgrade) && !slices.ContainsFunc(in.AcceptUpgrades, func(u string) bool { return strings.EqualFold(u, ex.Upgrade) }) {
		return r.refuse(&l7.Error{Reason: l7.UpgradeRefused})
	}
	if err := r.cutSlashes(); err != nil {
		return r.refuse(err)
	}
	if err := r.checkShare(h.v == v2 && in.appVersion(v2) == v1); err != nil {
		return r.refuse(err)
	}
	if in.limits != nil {
		if err := h.p.rateLimits.admitRequest(r, in); err != nil {
			return r.refuse(err)
		}
	}
	if in.Egress {
		return r.toOutside(in)
	}
	return r.toApp(in)
}

// plainUpgrade reports whether a protocol is one that only HTTP/1.1 can switch to, and that a port has to accept explicitly.
func plainUpgrade(protocol string) bool {
	return protocol != "" && protocol != catalog.UpgradeWebSocket
}

// outboundHandler forwards the requests of a local application to the mesh.
type outboundHandler struct {
	p *Plane
	v httpVersion
}

// Handle implements l7.Handler.
func (h outboundHandler) Handle(ex *l7.Exchange) l7.Response {
	c, _ := ex.Conn.User.(*connection) // as serveUpstreamHTTP has set it
	ex.Public = c.public || len(ex.Mesh.Client) > 0
	if c.forwarder != nil {
		return c.forwarder.handle(ex, h.v)
	}
	return h.route(c, ex)
}

func (h outboundHandler) route(c *connection, ex *l7.Exchange) l7.Response {
	r := h.p.begin(c, ex, h.v)
	route := c.routeOf(h.p.plan.current())
	if route == nil || !route.http && !route.auto || route.source != ex.Conn.Source {
		var refusal *l7.Error
		if route, refusal = h.p.reroute(c, ex); refusal != nil {
			return r.refuse(refusal)
		}
	}
	ex.Record.Destination = route.destination
	if c.target != route.cluster.Service {
		// The destination or its mesh has changed. Unlike follow, this keeps the connection's cluster
		// if the new route is denied, so that a denial of that cluster still closes the open streams.
		c.target = route.cluster.Service
		c.edge = c.telemetry.edge(flow.Outbound, route.source, c.target)
	}
	r.edge, r.target = c.edge, c.target
	if route.cluster.Denied != "" {
		c.observeDenied(route, r)
		return r.refuse(c.denied(route))
	}
	if c.cluster != route.cluster.Name { // it was denied until now, or it leads to another service or port
		c.follow(route)
		r.edge, r.target = c.edge, c.target
	}
	if err := r.checkShare(h.v == v2 && route.usesHTTP1(v2)); err != nil {
		return r.refuse(err)
	}
	if r.opaque && !route.router.RoutesOpaque(ex.Request.Readings) {
		return r.refuse(ex.Request.RefuseOpaque("the route has path-based rules"))
	}
	if c.adopted != nil {
		ex.Request.Fields = append(ex.Request.Fields, c.adopted.fields...) // the client's own mesh headers are already gone
		r.needs |= withAdopted
	}
	r.routing.route = route
	if ex.Public {
		return r.passPublic()
	}
	r.response = r.outbound.pass()
	return r
}

// servers serve the connections of one direction, by version of HTTP.
type servers struct {
	http1 *l7.Server
	http2 *http2.Server
}

func (p *Plane) newServers(limits Limits, direction flow.Direction, fromProxy bool, handler func(httpVersion) l7.Handler) servers {
	first := l7.ServerConfig{
		Log: p.log, IdleTimeout: limits.IdleTimeout, HeadTimeout: meshHeadTimeout, StreamIdle: limits.stallTimeout(),
		Limits: limits.Head,
		Sink:   func(r *l7.Record) { p.telemetry.requestEnded(direction, r) }, Handler: handler(v1),
	}
	second := http2.ServerConfig{ServerConfig: first, Bounds: limits.local(), Counters: &p.http2}
	second.Handler = handler(v2)
	if fromProxy {
		second.Mesh, second.Bounds = true, limits.mesh()
	}
	return servers{http1: l7.NewServer(first), http2: http2.NewServer(second)}
}
