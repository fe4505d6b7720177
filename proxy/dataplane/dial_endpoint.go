package dataplane

import (
	"context"
	"errors"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

// endpointKey holds everything that a connection to an endpoint depends on. Connections survive a plan change that leaves it unchanged.
type endpointKey struct {
	balance.Key
	peerPath
	address, serverName string
	protocol            catalog.Protocol
	upgrade             bool
	service, source     spiffe.ID
	limits              proxy.Limits
	connect             time.Duration
	serial              string  // of our certificate: a renewed one gets connections of its own
	roots               ca.Hash // of the peer's trust domain

	// lastResort is set for a stopped instance. It is expected to fail, so it is never ejected.
	lastResort bool

	multiplexing link.Multiplexing
	ingress      bool // source is an ingress gateway
}

// peerPath describes the path to an endpoint in a peer mesh. When it changes, pools switch to new connections, which moves traffic off
// a draining or restarting mesh gateway and gives a new one its share.
type peerPath struct {
	relayed, draining bool
	epochs            [2]uint32
}

func (s *snapshot) peerPath(cl *proxy.Cluster, ep proxy.Endpoint) peerPath {
	via := s.config.Peer(cl.Service.TrustDomain)
	if via == nil {
		return peerPath{relayed: ep.Relayed}
	}
	return peerPath{ep.Relayed, via.Draining, via.Epochs}
}

// endpoint is one instance of a destination, as one local service sees it.
type endpoint struct {
	httppool.Pools
	links  *link.Endpoint
	key    endpointKey
	port   string
	state  *balance.State
	made   time.Time
	meters endpointMeters
}

// stale reports whether the pools have connections whose peer certificate expires soon.
func (e *endpoint) stale(now time.Time) bool {
	return (e.HTTP1 != nil || e.HTTP2 != nil) && e.links.ExpiresBefore(now.Add(renewMargin)) && now.Sub(e.made) > renewPause
}

func (e *endpoint) stalled() bool { return e.links.Attempts.Stalled() }

// slow reports whether an attempt that started at began has failed only because one of the proxies is paused or short of CPU time.
func (e *endpoint) slow(err error, began time.Time) bool {
	if link.IsStarved(err) || onlyWaited(err) && e.responsive() {
		return true
	}

	return link.IsTimeout(err) && (e.busy() || e.links.Attempts.ConnectedWithin(min(time.Since(began), e.links.SetupTimeout())))
}

// busy reports whether the endpoint's proxy is known to be paused or short of CPU time.
func (e *endpoint) busy() bool {
	return e.stalled() || e.links.Attempts.SlowWithin(e.links.SetupTimeout())
}

// hung reports whether all attempts have timed out for so long that a busy proxy may never recover.
func (e *endpoint) hung() bool {
	return e.links.Attempts.Silent() && e.links.Attempts.SilentFor() >= defaultPatience
}

// onlyWaited reports whether an attempt ran out of time on this host, before the instance had a chance to respond.
func onlyWaited(err error) bool {
	if errors.Is(err, link.ErrOverflow) {
		return link.IsTimeout(err) && !errors.Is(err, errClusterChanged)
	}

	return link.IsStarved(err)
}

// retire closes the endpoint's idle connections now, and the others when they become idle.
func (e *endpoint) retire() {
	e.Retire()
	e.links.Retire()
}

// meshDialer opens streams to the proxies of other instances. It applies the circuit breaker, and tracks the endpoints' health.
type meshDialer struct {
	links     *link.Manager
	dialer    *dial.Dialer
	http2     *http2.Counters
	plan      *activePlan
	telemetry *telemetry
	roles     *roles.Tracker
	intake    *intake
	shutdown  *shutdownPhase
	lines     delivery.Lines
}

// dialEndpoint connects to an endpoint with the ALPN protocol alpn, and records the result.
func (m *meshDialer) dialEndpoint(ctx context.Context, e *endpoint, alpn string) (link.Stream, error) {
	if _, err := e.links.Certificate(); err != nil { // first, so that an unreachable endpoint can't hide the cause
		return nil, err
	}

	// A cluster that was removed from the plan has no limit while its last requests finish.
	plan := m.plan.current()
	b := plan.breaker(e.key.Generation, e.key.Cluster)
	if b.load != nil {
		if !b.take(&b.pending, b.limits.Pending, capPending) {
			return nil, errPendingLimit
		}
		defer b.pending.Add(-1)
	}

	began := time.Now()
	opened, err := m.openUnlessChanged(ctx, plan, e, alpn)

	switch {
	case err == nil:
		m.telemetry.endpointChanged(ctx, e, e.state.Connected(time.Now(), link.IsSession(alpn) || alpn == link.UDP))
	case link.IsTimeout(err) && e.links.Attempts.Congested():
	case !link.IsLocalFailure(err) && !e.key.lastResort:
		m.roles.Suspect(e.key.source, e.key.service)
		m.telemetry.endpointChanged(ctx, e, e.state.ConnectFailed(time.Now(), time.Since(began), err, b.ejection))
	}

	return opened, err
}

// causeOf returns the text of an error without ports, which differ each time.
func causeOf(err error) string {
	if errors.Is(err, causes.ErrHandshakeTimeout) {
		return causes.ErrHandshakeTimeout.Error()
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err.Error()
	}
	return err.Error()
}

func allEjected(endpoints []*endpoint) bool {
	return len(endpoints) > 0 && !slices.ContainsFunc(endpoints, func(e *endpoint) bool { return !e.state.Ejected() })
}

// labels are the values of source, destination and port.
func (e *endpoint) labels() []string {
	return []string{metrics.ServiceLabel(e.key.source), metrics.LabelIn(e.key.source.TrustDomain, e.key.service), e.port}
}

func (m *meshDialer) newEndpoint(s *snapshot, key endpointKey, port string) *endpoint {
	stateKey := key.Key
	if key.lastResort {
		stateKey = lastResortKey(stateKey)
	}

	e := &endpoint{key: key, port: port, state: s.clusters[key.Cluster].states.State(stateKey), made: time.Now()}
	e.links = m.links.NewEndpoint(m.linkTarget(s, e))

	cfg := s.limits.pool(m.http2)
	cfg.ConnectTimeout = kernelConnectTimeout + e.links.SetupTimeout()
	cfg.HTTP1, cfg.Shared = key.upgrade, e.links.Requests
	if key.relayed { // the nearest gateway acknowledges everything, so only a PING reveals a silent path
		cfg.PingAfter = liveness.MinAckTimeout
	}

	e.Pools = httppool.New(cfg, key.protocol, func(ctx context.Context, v httpVersion) (net.Conn, error) {
		alpn := link.HTTP1
		if v == v2 {
			alpn = link.HTTP2
		}

		opened, err := m.dialEndpoint(ctx, e, alpn)
		if err != nil {
			return nil, err
		}

		return opened.Conn(), nil
	})

	return e
}

func (m *meshDialer) linkTarget(s *snapshot, e *endpoint) link.Target {
	key := &e.key
	target := link.Target{
		Source: key.source, Service: key.service, Cluster: key.Cluster, Node: key.Node, Address: key.address, ServerName: key.serverName,
		Leaf: s.leaves[key.source], Dialer: m.dialer, DefaultTimeout: key.connect == m.dialer.Timeout, Relayed: key.relayed,
		Ingress: key.ingress,
	}

	if !target.DefaultTimeout {
		target.Dialer = &dial.Dialer{Log: m.dialer.Log, Timeout: key.connect}
	}

	// Calls to a peer mesh aren't multiplexed, because a mesh gateway hides the loss and latency on the rest of the path.
	upstream := s.breaker(key.Generation, key.Cluster).load
	if upstream != nil && !key.relayed && s.config.Peer(key.service.TrustDomain) == nil {
		target.Bulk, target.InFlight = &upstream.bulk, e.state.Outstanding
		target.MultiplexReservations = key.multiplexing.Requests && !key.protocol.Opaque()
		target.Multiplexing = link.Multiplexing{
			Requests: key.multiplexing.Requests && (key.protocol == catalog.ProtocolHTTP || key.protocol == catalog.ProtocolAuto),
			Sessions: key.multiplexing.Sessions && !key.protocol.HTTP(),
		}
	}

	return target
}

// upstream returns the pool for a request received over version v. upgrade is the protocol upgrade it requests, if any.
func (e *endpoint) upstream(v httpVersion, upgrade string) l7.Upstream {
	// HTTP/2 can transport HTTP/1 requests but not all of their upgrades. With Envoy, even WebSocket needs HTTP/1.
	needsHTTP1 := plainUpgrade(upgrade) || upgrade != "" && e.key.upgrade
	if e.HTTP2 == nil || e.HTTP1 != nil && (needsHTTP1 || v == v1 && !e.key.upgrade) {
		return e.HTTP1
	}
	return e.HTTP2
}
