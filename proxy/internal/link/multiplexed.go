package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// A call waits this long for another call's handshake, before it makes its own.
const (
	unknownPathPatience = 25 * time.Millisecond
	shortPathPatience   = 250 * time.Millisecond
)

// delayedAck is how long the kernel usually holds back an acknowledgment while its application doesn't respond.
const delayedAck = 40 * time.Millisecond

var (
	errDeclined = fmt.Errorf("%w: it is turned off there, or the host runs Envoy or Windows", multiplex.ErrUnsupported)
	errDistant  = fmt.Errorf("%w: the round trip is too long", multiplex.ErrUnsupported)
)

// transport is the TLS connection of a multiplexed link. It implements multiplex.Conn.
type transport struct {
	*tlsrecord.Conn
	socket *sock.Conn
	dialed *Conn // nil at the destination
}

func (t transport) Undelivered() bool                 { return t.socket.AckState().Queued }
func (t transport) PathStats() (sock.PathStats, bool) { return t.socket.PathStats() }
func (t transport) LimitUnsent(bytes int)             { t.socket.LimitUnsent(int64(bytes)) }
func (t transport) Suspect() bool                     { return t.dialed != nil && t.dialed.Suspect() }

func (t transport) TryWritev(p, q []byte) (accepted, sent bool) {
	if t.dialed != nil {
		t.dialed.Liveness.Sending()
	}

	return t.Conn.TryWritev(p, q)
}

// unacknowledged reports whether the link is waiting for an acknowledgment, and has had none for a while. A busy link is always
// waiting for one.
func (t transport) unacknowledged() bool {
	state := t.socket.AckState()

	return state.Retransmits > 0 || state.Queued && state.SinceAck >= ackTimeout
}

// stalled reports whether to stop waiting for a channel that is overdue. After an outage, the destination's kernel
// acknowledges frames, but may send none until its next retransmission. A client in connect() must not wait for that.
func (t transport) stalled(c *multiplex.Channel) bool {
	return t.unacknowledged() || c.Purpose().Ticket != 0 && c.LinkQuietFor() >= ackTimeout
}

// remeasure updates the endpoint's round trip, which would otherwise date from its latest handshake. A path that has become
// slower must not count as a destination that is short of CPU time. Such a destination only delays its acknowledgments.
func (t transport) remeasure() {
	if stats, ok := t.PathStats(); ok {
		t.dialed.Endpoint.roundTrip.Store(int64(max(t.socket.AckState().RTT-delayedAck, stats.MinRTT, 1)))
	}
}

// Demultiplex returns the destination's side of a multiplexed link that runs on socket. See multiplex.NewLink for accept.
func (a *Auth) Demultiplex(socket *sock.Conn, accept func(*multiplex.Channel)) *multiplex.Link {
	return multiplex.NewLink(transport{Conn: a.TLS, socket: socket}, &a.manager.Windows, accept)
}

func (e *Endpoint) newGroup(sessions bool) *multiplex.Group {
	return multiplex.NewGroup(multiplex.GroupConfig{
		Sessions: sessions,
		Budget:   &e.manager.Windows,
		Bulk:     e.Bulk,
		InFlight: e.InFlight,
		Queued:   e.Attempts.queue.Len,
		Dial:     e.dialForPacking,
		Usable: func(conn multiplex.Conn) bool {
			link, _ := conn.(transport)
			return link.dialed.reusable()
		},
		Paused: e.logPause,
	})
}

func (e *Endpoint) logPause(cause error, pause time.Duration) {
	e.manager.Log.LogAttrs(context.Background(), slog.LevelDebug, "using dedicated links instead of channels",
		slog.String("address", e.Address), slog.String("name", e.ServerName),
		slog.Duration("pause", pause), slog.Any("error", cause))
}

// openChannel opens a channel on one of a group's links, or returns errNeedsLink. If it dials a link that turns out not to be
// multiplexed, it returns that as a dedicated link, so no handshake is wasted.
func (e *Endpoint) openChannel(ctx context.Context, alpn string, group *multiplex.Group) (Stream, error) {
	seat := group.Reserve()
	if seat == nil {
		return nil, errNeedsLink
	}
	defer seat.Leave(nil)

	if seat.Dials() {
		stream, err := e.dialForSeat(ctx, alpn, seat)
		if err != nil || !stream.Auth().Multiplexed {
			return stream, err
		}
	} else {
		e.awaitLink(ctx, alpn, seat)
	}

	opened := time.Now()
	receipt := alpn == TCPReceipt || alpn == Reservation

	data := seat.Open(multiplex.Purpose{Session: alpn != HTTP1, Open: openOf(ctx, receipt)})
	if data == nil {
		return nil, errNeedsLink
	}

	link, _ := data.Transport().(transport)
	if err := link.awaitAccept(ctx, data); err != nil {
		sock.Reset(data)

		if ctx.Err() == nil {
			group.Flush() // the other links would most likely fare no better
		}

		return nil, cmp.Or(ctx.Err(), errNeedsLink)
	}

	if time.Since(opened) >= slowSetup {
		link.remeasure()
	}

	e.Attempts.observeSetup(link.dialed, opened)

	stream := link.dialed.Auth.ChannelStream(data)
	if alpn == Reservation {
		return e.awaitReservation(ctx, stream, opened)
	}

	if !receipt {
		return stream, nil
	}

	if err := e.awaitReceipt(ctx, stream, opened); err != nil {
		sock.Reset(data)
		return nil, e.connectError(err)
	}

	return stream, nil
}

// awaitLink waits for another call to dial a seat's link. Requests give up early unless the path is known to be short. Sessions don't,
// because a burst can keep the dialer from running for that long, and each of them would then pay for the handshake that its service
// has opted to avoid. The dialer ends the wait if it finds a long path.
func (e *Endpoint) awaitLink(ctx context.Context, alpn string, seat *multiplex.Seat) {
	if alpn == HTTP1 {
		settled := seat.Await(ctx, unknownPathPatience)
		if settled || e.RoundTrip() == 0 || e.Distant.Load() {
			return
		}
	}

	seat.Await(ctx, min(shortPathPatience, e.Dialer.Timeout/4))
}

// dialForSeat dials the link for a seat, and starts it if it is multiplexed.
func (e *Endpoint) dialForSeat(ctx context.Context, alpn string, seat *multiplex.Seat) (Stream, error) {
	tc, err := e.connect(ctx)
	if err != nil {
		return nil, err
	}

	d := e.newConn(tc, alpn, false)
	if e.tooDistant(alpn) {
		seat.Leave(nil)
		return e.secure(ctx, d, alpn, nil)
	}

	stream, err := e.secure(ctx, d, alpn, seat)
	if err == nil && d.Auth.Multiplexed {
		seat.Start(transport{Conn: d.Auth.TLS, socket: d.Conn, dialed: d})
	}

	return stream, err
}

// dialForPacking implements multiplex.GroupConfig.Dial. No request is waiting, so the result doesn't affect the endpoint's health.
func (e *Endpoint) dialForPacking(ctx context.Context, seat *multiplex.Seat) error {
	tc, err := e.currentDialer().TCP(ctx, e.Address)
	if err != nil {
		return err
	}

	d := e.newConn(tc, HTTP1, false)
	if _, err := e.secure(ctx, d, HTTP1, seat); err != nil {
		return err
	}

	// Both hosts are busy, so one sample of the round trip isn't enough for a long pause.
	stats, _ := d.PathStats()
	if !d.Auth.Multiplexed || e.manager.distant(stats.MinRTT) {
		_ = d.Auth.TLS.Close() // to the other side, it is a link that ends before its first request
		return errDistant      // secure has already reported a link that was declined
	}

	seat.Start(transport{Conn: d.Auth.TLS, socket: d.Conn, dialed: d})

	return nil
}

// awaitAccept waits until the destination has accepted a channel, which proves that the link works before anything is read from the
// client. If the other host doesn't even acknowledge the request, it gives up early.
func (t transport) awaitAccept(ctx context.Context, c *multiplex.Channel) error {
	defer t.dialed.Endpoint.Attempts.trackSetup(t.dialed)()

	start := time.Now()
	stop := context.AfterFunc(ctx, func() { sock.Reset(c) })

	err := c.AwaitAccept(t.dialed.handshake + ackTimeout)
	if errors.Is(err, os.ErrDeadlineExceeded) && !t.stalled(c) {
		defer watchStall(t.dialed, start)()

		err = c.AwaitAccept(t.dialed.Endpoint.reuseTimeout())
	}

	if !stop() {
		return ctx.Err()
	}

	return err
}
