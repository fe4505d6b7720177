package dataplane

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// helloTimeout is how long a client may take to send a tunnel request or a ClientHello.
const helloTimeout = 10 * time.Second

// directName is the key in snapshot.inbounds of a service whose calls leave from the caller's host.
func directName(service catalog.Name) string { return "egress " + service.String() }

// updateEgress creates an inbound for each direct egress service, so that calls are authorized, observed, closed and counted as at a gateway.
func (c *compiler) updateEgress() {
	s, before := c.s, c.before
	if s.config.Limits != before.config.Limits || !reflect.DeepEqual(s.config.Egress, before.config.Egress) {
		s.egressHosts = appdial.NewHosts(egress.Compile(s.config.Egress), s.appPools)
	}
	for _, rule := range before.egressHosts.Rules {
		delete(s.inbounds, directName(rule.Destination))
	}
	for _, rule := range s.egressHosts.Rules {
		if to := rule.Destination; rule.Direct {
			c.scheduleService(to)
			c.addInbound(directName(to), &inboundRoute{destination: to, policy: s.policy(to).compiled, Inbound: proxy.Inbound{
				Service: spiffe.Service(s.config.TrustDomain, to.Namespace, to.Name), Port: catalog.DefaultPort, Outside: &proxy.Outside{}, Egress: true,
			}})
		}
	}
}

// rule returns the egress rule for a host, provided it belongs to the inbound's service. A gateway doesn't trust the caller on this.
func (in *inboundRoute) rule(authority string) (egress.Target, *egress.Rule, error) {
	t, err := egress.ParseTarget(authority, egress.PortHTTP)
	if err != nil {
		return t, nil, err
	}
	rule, err := in.egressHosts.Rules.Find(t)
	if err == nil && rule.Destination != in.destination {
		return t, nil, fmt.Errorf("host %s is not covered by %s", t.Host, in.destination.Short())
	}
	return t, rule, err
}

// lost reports whether a call's external host no longer belongs to the inbound's service.
func (in *inboundRoute) lost(authority string) bool {
	if in.egressHosts == nil || authority == "" {
		return false
	}
	_, _, err := in.rule(authority)
	return err != nil
}

// toOutside forwards a request that the policy allows to the host that it names.
func (r *request) toOutside(in *inboundRoute) l7.Response {
	t, rule, err := in.rule(view(r.ex.Request.Authority))
	if err != nil {
		r.subject.withdraw()
		return r.refuse(&l7.Error{Reason: l7.Denied, Detail: err.Error()})
	}
	r.outside = r.ex.Request.Authority
	to := *in
	key := appdial.HostKey{Target: t, TLS: rule.TLS != nil || t.Port == egress.PortHTTPS}
	key.Proxied = rule.Parent != nil && !key.TLS && !r.needsTunnel(in)
	to.app = r.plane.appDialer.Host(in.egressHosts, rule, key)
	return r.toApp(&to)
}

// withdraw clears the intention's allow decision for a call that is denied for another reason.
func (s *subject) withdraw() {
	*s = subject{edge: s.edge, target: s.target}
	s.decision.Rule = -1
}

// failedOutside reports whether a failure may have come from an external host. It doesn't count against the egress gateway, which
// also serves other hosts. A gateway that is down is detected when it is dialed.
func (r *request) failedOutside(result balance.Result) bool {
	return result != balance.Success && r.conn != nil && r.conn.leaving // a mirror's copy has no connection
}

// readTarget reads the destination host of a TCP session at an egress gateway. The caller's proxy sends it after the receipt.
func (c *connection) readTarget(client sock.Duplex, alpn string, receipt byte) error {
	if alpn == link.TCPReceipt {
		_, _ = client.Write([]byte{receipt})
	}
	_ = client.SetReadDeadline(time.Now().Add(helloTimeout))
	t, err := egress.ReadPreamble(client)
	if err == nil {
		c.mu.Lock()
		c.outside = t.String()
		c.mu.Unlock()
	}
	return err
}

// serveEgress serves an admitted TCP session at a gateway.
func (p *Plane) serveEgress(ctx context.Context, c *connection, client sock.Duplex, alpn string) {
	err := c.readTarget(client, alpn, link.ReceiptAccepted)
	// Recheck: a plan applied while the target was unknown couldn't have closed this session.
	if in := p.plan.current().inbounds[c.name]; err == nil && in != nil && in.Egress {
		p.spliceOutside(ctx, c, in, client, nil)
		return
	}
	p.telemetry.refuseOutside(ctx, c, ReasonProtocol, cmp.Or(err, errUnknownName))
	sock.Reset(client)
}

// refuseEgress rejects a TCP session at an egress gateway, and records its destination host.
func (p *Plane) refuseEgress(ctx context.Context, c *connection, client sock.Duplex, alpn string, reason Reason) {
	_ = c.readTarget(client, alpn, link.ReceiptDenied) // it is refused without a name, too
	p.telemetry.refuseTunnel(ctx, c, client, reason)
}

func (t *telemetry) refuseTunnel(ctx context.Context, c *connection, client sock.Duplex, reason Reason) {
	if reason == ReasonNotHTTP {
		c.cause = "the intention has HTTP rules, but requests in this tunnel cannot be inspected: use an http:// URL and add tls {} to the egress rule"
	}
	t.refuse(ctx, c, reason)
	sock.Reset(client)
}

// spliceOutside proxies an admitted TCP session to c.outside. hello is its ClientHello, if already read.
func (p *Plane) spliceOutside(ctx context.Context, c *connection, in *inboundRoute, client sock.Duplex, hello []byte) {
	t, rule, err := in.rule(c.outside)
	if err == nil && rule.Protocol != catalog.ProtocolTCP {
		_ = client.SetReadDeadline(time.Now().Add(helloTimeout))
		if hello, c.serverName, err = egress.ReadHello(io.MultiReader(bytes.NewReader(hello), client)); err == nil {
			err = t.CheckServerName(c.serverName)
		}
	}
	_ = client.SetReadDeadline(time.Time{})
	reason, far, early := ReasonDenied, net.Conn(nil), []byte(nil)
	if err == nil {
		host := p.appDialer.Host(in.egressHosts, rule, appdial.HostKey{Target: t, TLS: rule.TLS != nil && hello == nil})
		route := externalRoute{conn: c, dialer: &p.appDialer, host: host, hello: hello}
		far, early, err = route.open(ctx, &p.meshDialer, client)
		reason = dialReason(err)
	}
	if err != nil {
		p.telemetry.refuseOutside(ctx, c, reason, err)
		sock.Reset(client)
		return
	}
	server, _ := far.(sock.Duplex) // always a stream, because the session isn't HTTP
	c.hold(1, server)
	if len(early) > 0 {
		n, _ := server.Write(early) // the session finds out if the connection is broken
		sessionOwner{c}.Count(true, int64(n))
	}
	sessionOwner{c}.splice(p, client, server)
}

func dialReason(err error) Reason {
	if errors.Is(err, egress.ErrAddress) {
		return ReasonDenied
	}
	return ReasonConnect
}

// refuseOutside is refuse for a cause that no intention explains.
func (t *telemetry) refuseOutside(ctx context.Context, c *connection, reason Reason, cause error) {
	c.cause, c.dialErr = cause.Error(), cause
	if reason == ReasonDenied {
		c.withdraw()
	}
	t.refuse(ctx, c, reason)
}

// countOutside adds a call to the list of outside names. One that goes on to a gateway is counted there.
func (t *telemetry) countOutside(c *connection, of *subject, call flow.Record) {
	if call.Authority == "" || c.direction == flow.Outbound && call.Verdict == flow.Passed {
		return
	}
	call.Time, call.Direction, call.Source, call.Destination = time.Now().UTC(), c.direction, c.source, of.target
	call.Observed, call.Cause = of.observation(), cut(call.Cause, flow.MaxCause)
	t.recorder.CountOutside(&call)
}

// countOutsideRequest is countOutside for a request that is over.
func (t *telemetry) countOutsideRequest(rec *l7.Record, r *request) {
	call := flow.Record{Kind: flow.HTTP, Verdict: verdictOf(rec.Reason)}
	if t, err := egress.ParseTarget(cmp.Or(view(r.outside), view(rec.Authority)), egress.PortHTTP); err == nil {
		call.Authority = t.String()
	}
	if e, ok := errors.AsType[*l7.Error](rec.Err); ok && call.Verdict != flow.Passed {
		if call.Reason, call.Cause = rec.Reason.String(), e.Detail; e.Err != nil {
			call.Cause = e.Err.Error()
		}
		if errors.Is(e.Err, egress.ErrAddress) {
			call.Verdict, call.Reason = flow.Denied, string(ReasonDenied)
		}
	}
	t.countOutside(r.conn, &r.subject, call)
}

// needsTunnel reports whether a plaintext request can't be addressed to a parent proxy. Tunnels are the exception, because most
// proxies allow them only to port 443. A response to TRACE would contain the credentials.
func (r *request) needsTunnel(in *inboundRoute) bool {
	head := &r.ex.Request
	return in.appVersion(r.version) == v2 || r.ex.Upgrade != "" || strings.EqualFold(view(head.Method), "TRACE") || !strings.HasPrefix(view(head.Path), "/")
}

// addressToParent gives a request an absolute URL (RFC 9112, section 3.2.2) and the parent proxy's credentials.
func (r *request) addressToParent(parent *egress.Parent) *l7.Error {
	authorization, err := parent.Authorization()
	if err != nil {
		return &l7.Error{Reason: l7.ConnectFailed, Advice: err.Error(), Err: err}
	}
	head, from := &r.ex.Request, len(r.scratch)
	r.scratch = append(append(append(r.scratch, "http://"...), head.Authority...), head.Path...)
	if head.Path = r.scratch[from:]; authorization != "" {
		head.Fields.Set(bytesOf("Proxy-Authorization"), bytesOf(authorization))
	}
	return nil
}

// A captured client that is silent for this long is assumed to wait for a greeting. It gets more time to send a hostname if its
// port has rules that need one.
const (
	greetingWait       = 10 * time.Millisecond
	sharedGreetingWait = time.Second
)

// serveTransparent serves a captured connection to the address meant.
func (f *forwarder) serveTransparent(meant egress.Target) {
	t, hello, served, err := f.identify(meant)
	if served {
		return
	}
	if err != nil {
		f.plane.telemetry.refuseOutside(f.ctx, f.take(forwardTarget{outside: true}, t.String()), ReasonDenied, err)
	} else if to, _, reason := f.check(t); reason == "" {
		f.forwardTraffic(to, t, hello)
		return
	}
	sock.Reset(f.client)
}

// identify returns a captured connection's target, and the ClientHello if it has read one. A TCP rule for the address takes precedence,
// then the hostname that the client sends, and then a TCP rule whose hostname resolves to the address. Each HTTP request has its own
// target, so identify serves those connections itself.
func (f *forwarder) identify(meant egress.Target) (t egress.Target, hello []byte, served bool, err error) {
	rules := f.plane.plan.current().egressHosts.Rules
	rule, _ := rules.Find(meant)
	if rule != nil && rule.Protocol == catalog.ProtocolTCP {
		return meant, nil, false, nil
	}
	named, others := rules.NamedTCP(meant.Port)
	byAddress := rule == nil && len(named) > 0
	if byAddress && f.sendsNoName(others) {
		// A slow client may still send a name that has a rule.
		if t, err = f.resolveBack(meant, named); err == nil || !carriesName(f.listen(helloTimeout)) {
			return t, nil, false, err
		}
	}
	if f.serveIfHTTP(meant) {
		return meant, nil, true, nil
	}
	if hello, t, err = f.readHello(meant); byAddress && err == nil && t == meant {
		t, err = f.resolveBack(meant, named)
	}
	return t, hello, false, err
}

func carriesName(p detect.Protocol) bool { return p.HTTP() || p == detect.TLS }

// sendsNoName reports whether the client waits for the server, or speaks neither HTTP nor TLS.
func (f *forwarder) sendsNoName(sharedPort bool) bool {
	switch {
	case f.port == egress.PortHTTP || f.port == egress.PortHTTPS: // silent clients are preconnecting
		return f.listen(helloTimeout) == detect.Opaque
	case sharedPort:
		return !carriesName(f.listen(sharedGreetingWait))
	default:
		return !carriesName(f.listen(greetingWait))
	}
}

// resolveBack returns the host among named that has the address meant. If several do, it prefers one that the client may call.
func (f *forwarder) resolveBack(meant egress.Target, named []*egress.Rule) (egress.Target, error) {
	names := make([]string, len(named))
	for i, rule := range named {
		names[i] = rule.QueryName(rule.Name)
	}
	found := f.plane.appDialer.Egress.NamesOf(f.ctx, meant.Addr(), names)
	for n, i := range found {
		if t := (egress.Target{Host: named[i].Name, Port: meant.Port}); n == len(found)-1 || f.mayCall(t) {
			return t, nil
		}
	}
	return meant, fmt.Errorf("the client sent no hostname, and no tcp egress rule for port %d resolves to %s: add one for the exact hostname or the address", meant.Port, meant.Host)
}

// mayCall reports whether an intention could allow the client to call a target. It doesn't replace authorization.
func (f *forwarder) mayCall(t egress.Target) bool {
	to, _, _ := f.find(t)
	s := f.plane.plan.current()
	in, route := s.inbounds[to.direct], s.upstreams[to.upstream]
	return in != nil && in.policy.MayAllow(f.source) || route != nil && route.cluster.Denied == ""
}

// readHello returns the ClientHello and the external host it names, falling back to meant.
func (f *forwarder) readHello(meant egress.Target) ([]byte, egress.Target, error) {
	_ = f.client.SetReadDeadline(time.Now().Add(helloTimeout))
	hello, name, err := egress.ReadHello(f.client)
	_ = f.client.SetReadDeadline(time.Time{})
	named, nameless := egress.NewTarget(name, meant.Port)
	if _, inside := named.Service(); nameless != nil || inside {
		named = meant
	}
	return hello, named, err
}
