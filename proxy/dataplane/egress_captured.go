package dataplane

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/sock"
)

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
