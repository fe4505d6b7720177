package dataplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// canMultiplex is set on the platforms that report packet loss and acknowledgments.
	canMultiplex = runtime.GOOS == "linux"
	// maxUnsent limits how much of a transfer the other channels of its link must wait for in the socket.
	maxUnsent = 128 << 10
	// channelBudgetShare is the fraction of the memory limit by which the windows of channels may grow.
	channelBudgetShare = 16

	// A call waits this long for another call's handshake, before it makes its own.
	unknownPathPatience = 25 * time.Millisecond
	shortPathPatience   = 250 * time.Millisecond
)

// errNoChannel means that a call needs a dedicated link. Nothing of it has been sent.
var errNoChannel = errors.New("no channel is available")

// addGroups lets a new endpoint multiplex, unless it never may.
func (m *meshDialer) addGroups(s *snapshot, e *endpoint) {
	upstream := s.breakers[balance.Key{Generation: e.key.Generation, Cluster: e.key.Cluster}].load
	if !canMultiplex || !e.mayShareLinks(s) || upstream == nil {
		return
	}

	config := multiplex.GroupConfig{
		Budget: &m.windows,
		Bulk:   &upstream.bulk,
		Paused: m.pauseLogger(e),
		DialSubflow: func(ctx context.Context, link multiplex.Conn) (multiplex.Flow, error) {
			flow, err := m.dialSubflow(ctx, e, link.RemoteAddr().String())
			if err != nil {
				m.log.LogAttrs(ctx, slog.LevelDebug, "cannot add a subflow to a link", slog.String("address", e.key.address), slog.Any("error", err))
			}

			return flow, err
		},
		Usable: func(conn multiplex.Conn) bool {
			return !sock.Suspect(conn) && dialedUnder(conn).auth.reusable(time.Now(), m.plan.current(), maxLinkAge)
		},
	}

	if !e.key.protocol.HTTP() {
		e.sessionLinks.group = multiplex.NewGroup(config)
	}

	if e.key.protocol == catalog.ProtocolHTTP || e.key.protocol == catalog.ProtocolAuto {
		e.requestLinks.group = multiplex.NewGroup(config)
	}
}

// openChannel opens a channel on one of a group's links, or returns errNoChannel. If it dials a link that turns out not to be
// multiplexed, it returns that as a dedicated link, so no handshake is wasted.
func (m *meshDialer) openChannel(ctx context.Context, e *endpoint, alpn string, group *multiplex.Group) (stream, error) {
	seat := group.Reserve()
	if seat == nil {
		return nil, errNoChannel
	}
	defer seat.Leave(nil)

	if seat.Dials() {
		conn, err := m.dialForGroup(ctx, e, alpn, seat)
		if err != nil || !dialedUnder(conn).auth.multiplexed {
			return conn, err
		}
	} else if !seat.Await(ctx, unknownPathPatience) && e.near.Load() {
		seat.Await(ctx, min(shortPathPatience, e.key.connect/4))
	}

	channel := seat.Open(multiplex.Purpose{Session: isSession(alpn), Receipt: alpn == alpnReceipt, Client: relayedClient(ctx)})
	if channel == nil {
		return nil, errNoChannel
	}

	if err := awaitAccept(ctx, channel, min(e.key.connect+m.limits.ConnectTimeout, m.limits.HandshakeTimeout)); err != nil {
		reset(channel)

		if ctx.Err() == nil {
			group.Flush() // the other links would most likely fare no better
		}

		return nil, cmp.Or(ctx.Err(), errNoChannel)
	}

	if alpn != alpnReceipt {
		return channel, nil
	}

	if err := awaitReceipt(ctx, channel); err != nil {
		reset(channel)
		return nil, fmt.Errorf("connect to %s (%s): %w", e.key.address, e.key.serverName, err)
	}

	return channel, nil
}

// dialForGroup dials the link for a seat, and starts it if it is multiplexed.
func (m *meshDialer) dialForGroup(ctx context.Context, e *endpoint, alpn string, seat *multiplex.Seat) (stream, error) {
	tc, err := e.currentDialer().TCP(ctx, e.key.address)
	if err != nil {
		return nil, err
	}

	d := m.newDialedLink(tc, e, alpn, false)
	if e.distant.Load() {
		seat.Leave(nil)
		return m.secure(ctx, d, e, alpn, nil)
	}

	conn, err := m.secure(ctx, d, e, alpn, seat)
	if err == nil && d.auth.multiplexed {
		d.LimitUnsent(maxUnsent)
		seat.Start(newSharedConn(d.auth, d.Conn)) //nolint:contextcheck // the link outlives the call that dialed it
	}

	return conn, err
}

// dialSubflow opens an additional connection for a multiplexed link. No call is waiting for it, so the result doesn't affect the
// endpoint's health.
func (m *meshDialer) dialSubflow(ctx context.Context, e *endpoint, address string) (multiplex.Flow, error) {
	tc, err := e.currentDialer().TCP(ctx, address)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, m.limits.HandshakeTimeout)
	defer cancel()

	socket := sock.New(tc)

	conn, _, err := tlsrecord.Client(ctx, socket, m.clientConfig(e, []string{alpnSubflow}))
	if err != nil {
		reset(socket)
		return nil, err
	}

	socket.LimitUnsent(maxUnsent)

	return tlsFlow{Conn: conn, socket: socket}, nil
}

// awaitAccept waits until the destination has accepted a channel, which proves that the link works before anything is read from the
// client. If the other host doesn't even acknowledge the request, it gives up early.
func awaitAccept(ctx context.Context, channel *multiplex.Channel, timeout time.Duration) error {
	d := dialedUnder(channel)
	stop := context.AfterFunc(ctx, func() { reset(channel) })

	err := channel.AwaitAccept(d.handshake + linkAckTimeout)
	if errors.Is(err, os.ErrDeadlineExceeded) && !unacknowledgedFor(d, linkAckTimeout) {
		err = channel.AwaitAccept(timeout)
	}

	if !stop() {
		return ctx.Err()
	}

	return err
}

// unacknowledgedFor reports whether a link is waiting for an acknowledgment, and has had none for a while. A busy link is always
// waiting for one.
func unacknowledgedFor(d *dialedConn, silence time.Duration) bool {
	state := d.AckState()

	return state.Retransmits > 0 || state.Queued && state.SinceAck >= silence
}
