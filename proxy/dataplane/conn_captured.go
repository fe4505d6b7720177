package dataplane

import (
	"context"
	"log/slog"
	"strings"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/sock"
)

// Reasons that a captured listener rejects a connection.
const (
	ReasonNotCaptured Reason = "not-captured"        // it was made to the listener's own port
	ReasonDestination Reason = "unknown-destination" // its address and port match no service known to this host
)

// serveCaptured serves a connection redirected by the kernel. Only the kernel's rules can give it the listener's Via as its source.
// The original destination alone proves nothing: the kernel may still have the entry of an earlier connection with the same ports.
func (p *Plane) serveCaptured(ctx context.Context, nc *sock.Conn, listener string) {
	reason := ReasonNotCaptured
	to, err := nc.OriginalDestination()
	if d := p.plan.current().directories[listener]; err == nil && d != nil && addrPort(nc.RemoteAddr()).Addr() == d.via {
		if d.egress.Takes(to) {
			p.serveCapturedOutside(ctx, nc, listener, to)
			return
		}
		var key string
		if key, err = p.onDemand.await(ctx, listener, target{address: to}); err == nil {
			p.serveRequested(ctx, nc, key, &target{address: to})
			return
		}
		reason = ReasonDestination
	}
	p.telemetry.metrics.Refused.WithLabelValues(string(flow.Outbound), string(reason)).Inc()
	p.log.LogAttrs(ctx, slog.LevelDebug, "connection rejected", slog.String("listener", listener), slog.String("address", to.String()),
		slog.String("reason", string(reason)), slog.Any("error", err))
	sock.Reset(nc)
}

// uncaptured reports whether c was captured but capture has since been turned off for its caller. The connection would hang without
// the kernel's rules, and a user that no longer runs the service must not keep its identity.
func (c *connIdentity) uncaptured(s *snapshot) bool {
	listener, _, picked := strings.Cut(c.listener, " ")
	if c.forwarder != nil {
		listener, picked = c.forwarder.listener, true
	}
	return picked && strings.HasPrefix(listener, string(proxy.ListenCaptured)) && s.directories[listener] == nil
}
