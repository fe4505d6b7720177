package link

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// newReservationGroup returns the group for an endpoint's reservations. They carry no data and have links of their
// own, so bulk transfers don't pause them.
func (e *Endpoint) newReservationGroup() *multiplex.Group {
	return multiplex.NewGroup(multiplex.GroupConfig{
		Sessions: true,
		Budget:   &e.manager.Windows,
		Bulk:     new(multiplex.BulkMeter),
		Paused:   e.logPause,
		Usable: func(conn multiplex.Conn) bool {
			link, _ := conn.(transport)

			// After an outage, a new frame would wait for the kernel's next retransmission.
			return link.dialed.reusable() && link.socket.AckState().Retransmits == 0
		},
	})
}

// tooDistant reports whether the path is too long to multiplex alpn. That never applies to reservations, which have
// no data that a shared congestion window could slow down.
func (e *Endpoint) tooDistant(alpn string) bool { return alpn != Reservation && e.Distant.Load() }

// awaitReservation waits for the receipt of a reservation's channel. A link that breaks or stalls says nothing about
// the application, so the result is then errNeedsLink, and a new link decides how the client's connect() ends.
func (e *Endpoint) awaitReservation(ctx context.Context, stream Stream, opened time.Time) (Stream, error) {
	data := stream.Conn()

	_ = data.SetReadDeadline(time.Now().Add(e.reuseTimeout())) // if this fails, so does the read
	err := e.awaitReceipt(ctx, stream, opened)
	_ = data.SetReadDeadline(time.Time{})

	if err == nil {
		return stream, nil
	}

	sock.Reset(data)

	if !errors.Is(err, errNoReceipt) {
		return nil, e.connectError(err)
	}

	if errors.Is(err, os.ErrDeadlineExceeded) {
		e.reservations.Flush()
	}

	return nil, errNeedsLink
}
