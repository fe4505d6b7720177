package floating

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

const (
	// pingTimeout is how long a response to a ping may take, in addition to the time that opening the watch took.
	pingTimeout = 150 * time.Millisecond
	// The pause before a watch is opened again doubles from minPause to maxPause, or is unsupportedPause.
	minPause         = 50 * time.Millisecond
	maxPause         = 2 * time.Second
	unsupportedPause = 15 * time.Second
)

// ErrUnsupported means that an instance's proxy, such as Envoy, doesn't serve address watches.
var ErrUnsupported = errors.New("the remote proxy does not support address watches")

var errSilent = errors.New("the remote proxy did not respond in time")

// watch follows one instance's claims.
type watch struct {
	log   *slog.Logger
	dial  func(context.Context) (net.Conn, error)
	asked []netip.Addr
	// report receives each response, and each failure.
	report func(held []netip.Addr, err error)
	// doubts makes the watch ping the instance, or reconnect without a pause.
	doubts <-chan struct{}
}

// run keeps the watch open until ctx is done.
func (w watch) run(ctx context.Context) {
	var pause time.Duration

	for {
		started := time.Now()

		err := w.follow(ctx)
		if ctx.Err() != nil {
			return
		}

		w.log.LogAttrs(ctx, slog.LevelDebug, "address watch failed", slog.Any("error", err))
		w.report(nil, err)

		switch {
		case errors.Is(err, ErrUnsupported):
			pause = unsupportedPause
		case time.Since(started) > ioTimeout+maxPause: // it was working
			pause = minPause
		default:
			pause = retry.Double(pause, minPause, maxPause)
		}

		select {
		case <-time.After(pause):
		case <-w.doubts:
		case <-ctx.Done():
			return
		}
	}
}

// follow reports the responses on one connection until it fails.
func (w watch) follow(ctx context.Context) error {
	started := time.Now()

	conn, err := w.dial(ctx)
	if err != nil {
		return err
	}

	patience := pingTimeout + time.Since(started)
	responses, stop := make(chan []netip.Addr), make(chan struct{})

	var reader sync.WaitGroup

	reader.Go(func() { receive(conn, responses, stop) })

	defer reader.Wait()
	defer close(stop)
	defer func() { _ = conn.Close() }()

	send := func(addresses []netip.Addr) error {
		_ = conn.SetWriteDeadline(time.Now().Add(ioTimeout)) // if this fails, so does the write
		return writeAddresses(conn, addresses)
	}

	overdue := time.After(ioTimeout)

	for err = send(w.asked); err == nil; {
		select {
		case held, ok := <-responses:
			if !ok {
				return io.ErrUnexpectedEOF
			}

			overdue = nil

			w.report(held, nil)
		case <-w.doubts:
			if overdue == nil {
				overdue = time.After(patience)
				err = send(nil)
			}
		case <-overdue:
			return errSilent
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	return err
}
