package dataplane

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxEgressHosts limits the number of external hosts that have connection pools.
	maxEgressHosts = 1024
	// helloTimeout is how long a client may take to send a tunnel request or a ClientHello.
	helloTimeout = 10 * time.Second
)

// egressState holds the egress rules and the external hosts that were called under them. It is kept until the rules change.
type egressState struct {
	rules egress.Rules

	mu    sync.Mutex
	apps  map[egressKey]*application
	roots map[string]*rootsFile // by path: the hosts of a wildcard must not each hold a copy
}

type egressKey struct {
	egress.Target
	tls bool
	// proxied is set for connections that carry requests to a parent proxy, as opposed to a tunnel through it.
	proxied bool
}

// directName is the key in snapshot.inbounds of a service whose calls leave from the caller's host.
func directName(service catalog.Name) string { return "egress " + service.String() }

// compileEgress creates an inbound for each direct egress service, so that calls are authorized, observed, closed and counted as at a gateway.
func (s *snapshot) compileEgress(before *snapshot) {
	if s.egressState = before.egressState; s.config.Limits != before.config.Limits || !reflect.DeepEqual(s.config.Egress, before.config.Egress) {
		s.egressState = &egressState{rules: egress.Compile(s.config.Egress), apps: map[egressKey]*application{}, roots: map[string]*rootsFile{}}
	}
	for _, rule := range s.egressState.rules {
		if to := rule.Destination; rule.Direct {
			s.inbounds[directName(to)] = &inboundRoute{destination: to, policy: s.policies[to].compiled, Inbound: proxy.Inbound{
				Service: spiffe.Service(s.config.TrustDomain, to.Namespace, to.Name), Port: catalog.DefaultPort, Outside: &proxy.Outside{}, Egress: true,
			}}
		}
	}
	for _, in := range s.inbounds {
		if in.Egress {
			in.egressState = s.egressState
		}
	}
}

func (e *egressState) retire() {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, app := range e.apps {
		app.retire()
	}
}

// rule returns the egress rule for a host, provided it belongs to the inbound's service. A gateway doesn't trust the caller on this.
func (in *inboundRoute) rule(authority string) (egress.Target, *egress.Rule, error) {
	t, err := egress.ParseTarget(authority, egress.PortHTTP)
	if err != nil {
		return t, nil, err
	}
	rule, err := in.egressState.rules.Find(t)
	if err == nil && rule.Destination != in.destination {
		return t, nil, fmt.Errorf("host %s is not covered by %s", t.Host, in.destination.Short())
	}
	return t, rule, err
}

// lost reports whether a call's external host no longer belongs to the inbound's service.
func (in *inboundRoute) lost(authority string) bool {
	if in.egressState == nil || authority == "" {
		return false
	}
	_, _, err := in.rule(authority)
	return err != nil
}

// egressDialer resolves and connects to the hosts of egress rules. Callers choose those names, so it has its own resolver cache,
// and checks every address against the rule.
type egressDialer struct {
	plan      *activePlan
	appDialer *appDialer

	dialer *dial.Dialer
	own    egress.LocalAddresses
}

// exit returns the connections to an outside host.
func (d *egressDialer) exit(e *egressState, rule *egress.Rule, key egressKey) *application {
	e.mu.Lock()
	defer e.mu.Unlock()
	if app := e.apps[key]; app != nil {
		return app
	}
	for other, app := range e.apps {
		if len(e.apps) < maxEgressHosts {
			break
		}
		app.retire()
		delete(e.apps, other)
	}
	key.Host = strings.Clone(key.Host) // it may be a view of a head
	to, how, usual := key.Target, &proxy.Outside{}, ":80"
	if key.tls {
		how.TLS, usual = &proxy.OutsideTLS{ServerName: to.Host, CAFile: cmp.Or(rule.TLS, &catalog.EgressTLS{}).CAFile}, ":443"
		if to.Port == egress.PortHTTP {
			to.Port = egress.PortHTTPS
		}
	}
	how.Authority = strings.TrimSuffix(to.String(), usual)
	app := &application{outside: newOutside(proxy.Inbound{Local: to.String(), Protocol: catalog.ProtocolHTTP, Outside: how})}
	if own := app.outside.roots; own != nil {
		e.roots[own.path] = cmp.Or(e.roots[own.path], own)
		app.outside.roots = e.roots[own.path]
	}
	if key.proxied {
		app.outside.parent = rule.Parent
	}
	app.connect = func(ctx context.Context) (*net.TCPConn, error) {
		addresses, err := d.addresses(ctx, rule, to)
		if l7.Resolved(ctx); err != nil {
			return nil, err
		}
		if rule.Parent != nil {
			return d.dialParent(ctx, rule.Parent, addresses, to, !key.proxied)
		}
		return d.dialer.First(ctx, to.Host, strconv.Itoa(int(to.Port)), addresses)
	}
	d.appDialer.initPools(app, !to.Addr().IsValid(), d.plan.current().limits, catalog.ProtocolAuto, link.ReceiptTimeout)
	e.apps[key] = app
	return app
}

// addresses resolves and checks the addresses to dial. Each connection uses exactly the addresses checked for it, which prevents
// DNS rebinding. A parent proxy resolves the host itself, so the addresses are the parent proxy's.
func (d *egressDialer) addresses(ctx context.Context, rule *egress.Rule, t egress.Target) ([]netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	if rule.Parent != nil {
		return d.parentAddresses(ctx, rule, t)
	}
	own, err := d.own.Addresses()
	found := []netip.Addr{t.Addr()}
	if err == nil && !t.Addr().IsValid() {
		found, err = d.dialer.Addresses(ctx, rule.QueryName(t.Host))
	}
	if err != nil {
		return nil, err
	}
	return rule.Usable(found, own)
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
	key := egressKey{Target: t, tls: rule.TLS != nil || t.Port == egress.PortHTTPS}
	key.proxied = rule.Parent != nil && !key.tls && !r.needsTunnel(in)
	to.app = r.plane.egressDialer.exit(in.egressState, rule, key)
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
	reason, far := ReasonDenied, net.Conn(nil)
	if err == nil {
		host := p.egressDialer.exit(in.egressState, rule, egressKey{Target: t, tls: rule.TLS != nil && hello == nil})
		far, err = p.appDialer.awaitExternal(ctx, c, host, hello)
		reason = dialReason(err)
	}
	if err != nil {
		p.telemetry.refuseOutside(ctx, c, reason, err)
		sock.Reset(client)
		return
	}
	server, _ := far.(sock.Duplex) // always a stream, because the session isn't HTTP
	c.hold(1, server)
	p.splice(c, client, server)
}

// awaitExternal opens a TCP session to an external host. It keeps trying while that host is silent and the client is connected.
func (d *appDialer) awaitExternal(ctx context.Context, c *connection, host *application, hello []byte) (net.Conn, error) {
	closed := sock.ClosedByPeer
	if c.forwarder != nil { // unlike a proxy, an application may half-close its socket
		closed = closedWithoutData
	}

	deadline := time.Now().Add(kernelConnectTimeout)
	for {
		conn, err := d.dial(ctx, host, 0, hello)
		if !mayAcceptLater(err, deadline) || ctx.Err() != nil || c.clientLeft(closed) {
			return conn, err
		}
	}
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
