package dataplane

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	peerrelay "github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// detourFor is how long an endpoint at a peer is reached through gateways after a direct connection has failed.
const detourFor = time.Minute

// passage is what the connections to an endpoint at a peer depend on. When it changes, pools move to new ones: that empties a
// gateway that is drained or restarted, and gives a new one its share.
type passage struct {
	relayed, draining bool
	epochs            [2]uint32
}

func (s *snapshot) passage(cl *proxy.Cluster, ep proxy.Endpoint) passage {
	via := s.config.Peer(cl.Service.TrustDomain)
	if via == nil {
		return passage{relayed: ep.Relayed}
	}
	return passage{ep.Relayed, via.Draining, via.Epochs}
}

// patience returns what gateways may add to the time of a connection.
func (p passage) patience() time.Duration {
	if p.relayed {
		return peerrelay.OpenTimeout
	}
	return 0
}

// dialMesh connects to an endpoint with TLS: directly if it can, and else through gateways.
func (p *Plane) dialMesh(ctx context.Context, e *endpoint, alpn string) (*tlsrecord.Conn, error) {
	via := p.current().config.Peer(e.key.service.TrustDomain)
	relays := via != nil && len(via.Gateways) > 0
	if !e.key.relayed && (!relays || time.Now().UnixNano() > e.detour.Load()) {
		var conn *tlsrecord.Conn
		tc, err := e.dialer.TCP(ctx, e.key.address)
		if err == nil {
			conn, err = p.secure(ctx, tc, e, alpn)
		}
		if err == nil || !relays || isOurFault(err) || errors.Is(err, errTurnedAway) {
			return conn, err
		}
		e.detour.Store(time.Now().Add(detourFor).UnixNano())
	}
	if via == nil {
		return nil, fmt.Errorf("%w: %s", ca.ErrUnknownTrustDomain, e.key.service)
	}
	_, node := catalog.CutPeer(e.key.Node)
	own := ca.ClientOptions{Leaf: func() (*tls.Certificate, error) { return p.current().certificate(e.key.source) }, Bundle: p.bundle}
	tc, err := p.relays.Dial(ctx, e.dialer, via, own, peerrelay.Target{TrustDomain: via.TrustDomain, Node: node, ServerName: e.key.serverName})
	if err != nil {
		e.detour.Store(0)
		return nil, err
	}
	return p.secure(ctx, tc, e, alpn)
}

// serveRelay serves one connection to the port of a mesh gateway.
func (p *Plane) serveRelay(ctx context.Context, nc *sock.Conn, listener string) {
	var own spiffe.ID
	for _, l := range p.current().config.Listeners {
		if l.Name == listener {
			own = l.Source
		}
	}
	accepted := time.Now()
	conn, cs, err := p.handshake(ctx, nc, p.meshGateway.TLS(own))
	if err != nil {
		p.refuseHandshake(ctx, nc, accepted, err, cs.ServerName)
		return
	}
	p.meshGateway.Serve(ctx, own, nc, conn, cs)
}

// outages reports the peers that this host's mesh gateway has no link to.
func (p *Plane) outages() (all []flow.Endpoint) {
	for _, o := range p.meshGateway.Outages() {
		all = append(all, flow.Endpoint{Service: flow.Service(o.Gateway), Node: catalog.WithPeer(o.Peer, ""), Cause: cut(o.Cause, flow.MaxCause)})
	}
	return all
}

// edge returns the series of a pair of services, of which either may be a peer's.
func (p *Plane) edge(direction flow.Direction, source, destination spiffe.ID) *metrics.Edge {
	key := metrics.EdgeKey{Direction: direction, Source: source, Destination: flow.Service(destination)}
	if direction == flow.Outbound && destination.TrustDomain != source.TrustDomain {
		key.TrustDomain = destination.TrustDomain
	}
	return p.metrics.Edge(key)
}
