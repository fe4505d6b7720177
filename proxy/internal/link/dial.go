package link

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/internal/resume"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// slowRoundTrip is the round-trip time from which ordinary jitter can exceed the default connect timeout.
	slowRoundTrip = 200 * time.Millisecond
	// gatewayFallbackTime is how long an endpoint at a peer is reached through gateways after a direct connection has failed.
	gatewayFallbackTime = time.Minute
	// relayRetryInterval is the minimum duration of a connection attempt while calls wait for an outage between meshes to end.
	relayRetryInterval = time.Second
	// OutageConnectTime is how long connecting must have taken to show an outage, and not just a lost packet.
	OutageConnectTime = 1500 * time.Millisecond
)

type openKey struct{}

// WithOpen sets the open frame of the session that is opened with the returned context. The link decides about the receipt.
func WithOpen(ctx context.Context, open meshlink.Open) context.Context {
	return context.WithValue(ctx, openKey{}, open)
}

func openOf(ctx context.Context, receipt bool) meshlink.Open {
	open, _ := ctx.Value(openKey{}).(meshlink.Open)
	open.Receipt = receipt

	return open
}

// Certificate returns the certificate to present to the endpoint.
func (e *Endpoint) Certificate() (*tls.Certificate, error) {
	return e.manager.Plan.Certificate(e.Source, e.Leaf)
}

// dialDedicated opens a stream on a new link: directly if possible, and otherwise through mesh gateways.
func (e *Endpoint) dialDedicated(ctx context.Context, alpn string) (Stream, error) {
	via := e.manager.Plan.Peer(e.Service)
	hasGateways := via != nil && len(via.Gateways) > 0

	if !e.Relayed && (!hasGateways || time.Now().UnixNano() > e.viaGatewayUntil.Load()) {
		stream, err := e.dialDirect(ctx, alpn)
		if err == nil || !hasGateways || IsLocalFailure(err) || errors.Is(err, ErrAppUnavailable) {
			return stream, err
		}

		e.viaGatewayUntil.Store(time.Now().Add(gatewayFallbackTime).UnixNano())
		if outOfTime(ctx) { // the next call tries the gateways
			return nil, err
		}
	}

	if via == nil {
		return nil, fmt.Errorf("%w: %s", ca.ErrUnknownTrustDomain, e.Service)
	}

	start := time.Now()
	stream, err := e.dialRelayed(ctx, via, alpn)

	// A gateway reports a known outage immediately. Keeping the slot, as a real timeout does, stops waiting calls from flooding it
	// with handshakes.
	if errors.Is(err, meshgateway.ErrOutage) && e.Attempts.hasWaiters() {
		select {
		case <-ctx.Done():
		case <-time.After(relayRetryInterval - time.Since(start)):
		}
	}

	return stream, markRemoteTimeout(err, start, meshgateway.StallTimeout)
}

// outOfTime reports whether the deadline of ctx has passed. A dial can notice that before ctx does.
func outOfTime(ctx context.Context) bool {
	deadline, limited := ctx.Deadline()

	return limited && !time.Now().Before(deadline)
}

func (e *Endpoint) dialDirect(ctx context.Context, alpn string) (Stream, error) {
	if !e.resumes(alpn) {
		return e.dialOnce(ctx, alpn, noTicket)
	}

	stream, err := e.dialOnce(ctx, alpn, offerTicket)
	if errors.Is(err, resume.ErrDeclined) {
		return e.dialOnce(ctx, alpn, requestTicket)
	}

	return stream, err
}

func (e *Endpoint) dialOnce(ctx context.Context, alpn string, use ticketUse) (Stream, error) {
	e.manager.starts.pass(ctx)

	tc, err := e.connect(ctx)
	if err != nil {
		return nil, err
	}

	d := e.newConn(tc, alpn, false)
	d.ticketUse = use

	if use == offerTicket && !e.Distant.Load() { // on a long path, waiting costs more than a full handshake
		e.tickets.AwaitTrial(ctx)
	}

	e.manager.starts.pass(ctx)

	return e.secure(ctx, d, alpn, nil)
}

// connect opens a TCP connection to the endpoint.
func (e *Endpoint) connect(ctx context.Context) (*sock.Conn, error) {
	dialer, start := e.currentDialer(), time.Now()

	tc, err := dialer.TCP(ctx, e.Address)
	if took := time.Since(start); err == nil && took > OutageConnectTime && mayHaveLostSYN(tc, min(took, dialer.Timeout)) {
		e.noteConnectTime(tc, start, OutageConnectTime)
	}

	return tc, err
}

// mayHaveLostSYN reports whether a dial that has tried for some time may have waited for the network. Among thousands of runnable
// goroutines, it can also take seconds to send its first SYN.
func mayHaveLostSYN(tc *sock.Conn, tried time.Duration) bool {
	stats, known := tc.PathStats()

	// A longer dial can move on to a new socket, which has no record of the earlier retransmissions.
	return !known || stats.Lost > 0 || tried > patientConnectTimeout
}

// noteConnectTime records an outage if connecting has taken longer than limit, unless a paused proxy explains that. A destination with
// a full queue drops SYNs too.
func (e *Endpoint) noteConnectTime(tc *sock.Conn, start time.Time, limit time.Duration) {
	took := time.Since(start)
	if took <= limit || e.Attempts.Stalled() || e.manager.pauses.pausedSince(start) {
		return
	}

	// A busy process can be slow to notice the response, even without a pause.
	if took-tc.AckState().SinceAck > limit {
		e.Attempts.interruptedAt.set(0)
	}
}

func (e *Endpoint) dialRelayed(ctx context.Context, via *proxy.Peer, alpn string) (Stream, error) {
	_, node := catalog.CutPeer(e.Node)
	own := ca.ClientOptions{Leaf: e.Certificate, Bundle: e.manager.bundle}
	target := meshgateway.Target{TrustDomain: via.TrustDomain, Node: node, ServerName: e.ServerName}

	start := time.Now()

	tc, err := e.manager.gateways.Dial(ctx, e.currentDialer(), via, own, target)
	if errors.Is(err, meshgateway.ErrStalled) {
		e.Attempts.noteStall(2 * meshgateway.OpenTimeout) // until the next attempt has timed out
	}

	if err != nil {
		e.viaGatewayUntil.Store(0)
		return nil, err
	}

	e.noteConnectTime(tc, start, OutageConnectTime+time.Second) // this includes the handshakes with the gateways

	return e.secure(ctx, e.newConn(tc, alpn, true), alpn, nil)
}

// currentDialer returns the dialer for the next connection to the endpoint or its mesh gateway.
func (e *Endpoint) currentDialer() *dial.Dialer {
	timeout := e.Dialer.Timeout
	if e.Attempts.hasWaiters() || e.slowPath() {
		timeout = max(timeout, patientConnectTimeout)
	}

	if timeout == e.Dialer.Timeout {
		return e.Dialer
	}

	return &dial.Dialer{Log: e.Dialer.Log, Timeout: timeout}
}

// slowPath reports whether the default connect timeout is too tight for the latest round trip.
func (e *Endpoint) slowPath() bool {
	return e.DefaultTimeout && e.RoundTrip() >= slowRoundTrip
}

// RoundTrip returns the round-trip time of the latest connection or slow channel, or 0.
func (e *Endpoint) RoundTrip() time.Duration { return time.Duration(e.roundTrip.Load()) }

// newConn wraps a new connection that will carry alpn, and records its round trip.
func (e *Endpoint) newConn(tc *sock.Conn, alpn string, viaGateway bool) *Conn {
	path := liveness.Path{Destination: tc.RemoteAddr().String()}
	if viaGateway && alpn == HTTP1 {
		path = liveness.Path{Destination: e.Node + "/" + e.ServerName, RelayedRequests: true}
	}

	m := e.manager
	d := &Conn{Conn: tc, registry: m.Dialed, Endpoint: e, ViaGateway: viaGateway, Datagrams: alpn == UDP}
	d.Liveness = m.Liveness.WatchDialed(d.Conn, path)
	d.Liveness.SharedResponses = alpn == HTTP2
	d.forSessions = IsSession(alpn)

	roundTrip := max(d.AckState().RTT, 1)
	e.Distant.Store(viaGateway || m.distant(roundTrip))
	e.roundTrip.Store(int64(roundTrip))

	return d
}

// secure turns a new connection into a link, and returns its first stream. If seat isn't nil, the link may be multiplexed, in which
// case only the stream's Auth may be used.
func (e *Endpoint) secure(ctx context.Context, d *Conn, alpn string, seat *multiplex.Seat) (stream Stream, err error) {
	start := time.Now()

	defer func() {
		if err == nil {
			return
		}

		if survivesRefusal(stream, err) && e.register(d, alpn) == nil {
			go releaseRefused(stream)
		} else {
			sock.Reset(d)
		}

		stream, err = nil, e.connectError(err)
	}()

	defer watchStall(d, start)()

	offered := offeredProtocols(alpn)
	if seat != nil {
		offered = slices.Insert(offered, 0, multiplexedProtocol(alpn))
	}

	if e.Ingress {
		offered = slices.Insert(offered, 0, ingressSelector(alpn))
	}

	opened := start // without frames, the handshake opens the session

	negotiated, err := e.handshake(ctx, d, offered)
	if err != nil {
		return nil, err
	}

	if !slices.Contains(offered, negotiated) {
		return nil, fmt.Errorf("the remote proxy negotiated %q, expected %q", negotiated, alpn)
	}

	if seat != nil && !d.Auth.Multiplexed { // now, so that other calls don't wait for the receipt
		seat.Leave(errDeclined)
	}

	if alpn == Reservation && negotiated != Kept && !d.Auth.Multiplexed {
		return nil, e.declineReservations()
	}

	stream = d.Auth.Stream()
	if negotiated == Kept {
		opened = time.Now()
		stream = d.Auth.SessionStream(d.Auth.Frames.Open(openOf(ctx, true)))
	}

	if negotiated == Kept || negotiated == TCPReceipt {
		err := e.awaitReceipt(ctx, stream, opened)
		if alpn == Reservation && errors.Is(err, errNoReceipt) && ctx.Err() == nil {
			return nil, e.declineReservations()
		}

		if err != nil {
			return stream, err // the deferred function disposes of it
		}
	}

	return stream, e.register(d, alpn)
}

// handshake runs the TLS handshake, and sets d.Auth. The remote side must present the endpoint's service identity.
func (e *Endpoint) handshake(ctx context.Context, d *Conn, offered []string) (negotiated string, _ error) {
	m := e.manager
	trust, start := m.Plan.Trust(), time.Now()
	l7.BeginTLS(ctx)

	ctx, cancel := context.WithTimeout(ctx, m.HandshakeTimeout)
	defer cancel()

	conn, state, err := e.runTLSWithTickets(ctx, d, ca.ClientConfig(ca.ClientOptions{
		Leaf: e.Certificate, Bundle: m.bundle, Accept: ca.Expect(e.Service), ServerName: e.ServerName, ALPN: offered,
	}), trust.Epoch)
	if !e.Relayed { // through a mesh gateway, only the first hop is known to be connected
		err = markHandshakeTimeout(err, start, m.HandshakeTimeout)
	}

	// A call's own deadline may be too short for a healthy proxy.
	if errors.Is(err, causes.ErrHandshakeTimeout) && time.Since(start) >= m.HandshakeTimeout {
		e.Attempts.observeTimeout(d, start)
	}

	if err != nil {
		return "", err
	}

	e.Attempts.observeSetup(d, start)

	own := cmp.Or(trust.Leaves[e.Source], e.Leaf)
	d.handshake = time.Since(start)
	result := Handshake{Conn: conn, State: state, Role: meshlink.Caller, Peer: e.Service, Own: own, TrustEpoch: trust.Epoch}
	d.Auth, err = m.NewAuth(result, d.Liveness)

	return state.NegotiatedProtocol, err
}

// runTLS is tlsrecord.Client, counted as a setup in progress. A copy of the state in each caller's frame would double their stack.
func (e *Endpoint) runTLS(ctx context.Context, d *Conn, config *tls.Config) (*tlsrecord.Conn, *tls.ConnectionState, error) {
	defer e.Attempts.trackSetup(d)()

	// On a timeout, crypto/tls would close the socket. Only a reset tells a busy destination to skip the handshake.
	stop := context.AfterFunc(ctx, func() { _ = d.SetDeadline(time.Now()) })

	conn, state, err := tlsrecord.Client(context.WithoutCancel(ctx), d, config)
	if !stop() {
		err = ctx.Err()
	}

	return conn, &state, err
}

// register makes an authenticated link subject to reviews.
func (e *Endpoint) register(d *Conn, alpn string) error {
	if alpn == HTTP1 && !d.Auth.Multiplexed {
		d.counted = true
		e.requestLinks.Add(1)
	}

	d.registry.Add(&d.entry, d)

	proof := d.Auth.Proof()
	e.expires.Store(min(proof.Until.Unix(), cmp.Or(e.expires.Load(), proof.Until.Unix())))

	// The bundle may have changed after the handshake used it, and before a review could find the link.
	trust := e.manager.Plan.Trust()
	if trust.Epoch != d.Auth.TrustEpoch && (proof.Revoked(trust.Bundle) || !proof.Trusted(time.Now(), trust.Bundle, Verdicts{})) {
		return ca.ErrUntrusted
	}

	return nil
}

func (e *Endpoint) connectError(err error) error {
	return fmt.Errorf("connect to %s (%s): %w", e.Address, e.ServerName, err)
}
