package waitq

import (
	"context"
	"errors"
	"fmt"
)

// These errors end a wait early. They wrap context.Canceled, because they say nothing about the destination.
var (
	ErrReused     = fmt.Errorf("an existing link became free: %w", context.Canceled)
	ErrClientLeft = fmt.Errorf("the client disconnected: %w", context.Canceled)
	ErrCanceled   = fmt.Errorf("the call was still queued: %w", context.Canceled)
)

// ErrShed means that a request's client seems to have timed out, and other calls are waiting.
var ErrShed = errors.New("too many calls are waiting")

// Call describes what else can end a call's wait for a new link. With the zero value, nothing can.
type Call struct {
	// Freed is served once for each link that becomes idle. Reuse then reports whether the call can have one. Both may be nil.
	Freed *Queue
	Reuse func() bool
	// Left reports whether the client is known to be gone. It may be nil.
	Left func() bool
	// Waiter is shared by all of the call's attempts. It may be nil.
	Waiter *Waiter
}

type callKey struct{}

// WithCall returns the context for a call's dial. Only the dialing goroutine runs the call's functions.
func WithCall(ctx context.Context, call Call) context.Context {
	return context.WithValue(ctx, callKey{}, call)
}

// CallOf returns the argument of WithCall, or the zero value.
func CallOf(ctx context.Context) Call {
	call, _ := ctx.Value(callKey{}).(Call)

	return call
}

func (c Call) left() bool { return c.Left != nil && c.Left() }

// Await blocks until the ticket is served, or the call no longer needs it. After an error, call Leave.
func (t *Ticket) Await(ctx context.Context, call Call) error {
	call.Waiter.StartWait()
	defer call.Waiter.EndWait()

	if call.Freed != nil {
		if err := t.awaitReuse(ctx, call); err != nil {
			return err
		}
	}

	select {
	case <-ctx.Done():
		t.timeOut()

		if errors.Is(ctx.Err(), context.Canceled) {
			return ErrCanceled
		}

		return ctx.Err()
	case <-t.done:
	}

	switch {
	case t.shed:
		return ErrShed
	case !t.served:
		return context.DeadlineExceeded
	case call.left():
		return ErrClientLeft
	default:
		return nil
	}
}

// awaitReuse returns nil if the ticket or ctx is done before the call gets an idle link.
func (t *Ticket) awaitReuse(ctx context.Context, call Call) error {
	for {
		offer := call.Freed.Join(call.Waiter) // first, so that no link goes unnoticed
		if call.Reuse() {
			offer.decline()
			return ErrReused
		}

		select {
		case <-offer.done:
		case <-t.done:
			offer.decline()
			return nil
		case <-ctx.Done():
			offer.timeOut()
			offer.decline()

			return nil
		}

		if offer.shed {
			return ErrShed
		}

		if call.left() {
			offer.decline()
			return ErrClientLeft
		}
	}
}

// decline leaves the queue, and hands a wakeup to the next ticket.
func (t *Ticket) decline() {
	if t.Leave() {
		t.queue.Serve()
	}
}
