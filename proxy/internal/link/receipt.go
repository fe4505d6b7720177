package link

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/meshlink"
)

// A receipt is the first byte from the destination's proxy under TCPReceipt and UDP. It says whether the application has accepted the
// session.
const (
	ReceiptRefused  = 0
	ReceiptAccepted = 1
	ReceiptDenied   = 2 // as every other instance would do
	// ReceiptTentative is ReceiptAccepted for a session that the caller must confirm. Only callers that offer that get it.
	ReceiptTentative = 3
	// ReceiptDelayed is ReceiptAccepted after an outage that the caller can't see: the link was queued before the destination's
	// proxy started, or an external host took long to respond.
	ReceiptDelayed = 4
)

// ReceiptTimeout exceeds the time that the destination's proxy may need to connect, even to an external host over TLS.
const ReceiptTimeout = 3 * dial.HostTimeout

// overloadPrefix precedes the resource in the cut frame that explains a refused session.
const overloadPrefix = "overload/"

// declineTime is how long reservations aren't attempted after an endpoint has declined one.
const declineTime = 10 * time.Second

var (
	// ErrAppUnavailable means that an endpoint's proxy is up, but its application is down.
	ErrAppUnavailable = errors.New("its application is not accepting connections")
	// ErrAppSilent is ErrAppUnavailable for an application that didn't respond, as when its accept queue is full.
	ErrAppSilent = fmt.Errorf("%w", ErrAppUnavailable)
	// ErrDenied means that the destination's proxy didn't admit a session to an adopted address. Other sessions just see a broken
	// connection, as they would without receipts.
	ErrDenied = errors.New("the destination's proxy rejected the connection")
	// ErrNoReservations means that an endpoint runs Envoy.
	ErrNoReservations = errors.New("the destination's proxy doesn't support reservations")

	errNoReceipt = errors.New("no receipt")
)

// awaitReceipt returns an error if the session should try another instance. That is safe because nothing has been read from the client.
func (e *Endpoint) awaitReceipt(ctx context.Context, stream Stream, opened time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, ReceiptTimeout)
	defer cancel()

	stop := context.AfterFunc(ctx, func() { _ = stream.Conn().Close() })

	err := e.readReceipt(ctx, stream, opened)
	if !stop() {
		return ctx.Err()
	}

	return err
}

// readReceipt reads the receipt of a session that was opened at the given time. That time must be taken before the
// destination can start its own timer, or a busy caller would mistake a full accept queue for a refusal.
func (e *Endpoint) readReceipt(ctx context.Context, stream Stream, opened time.Time) error {
	var receipt [1]byte

	n, err := stream.Conn().Read(receipt[:])

	switch refusal := RefusalOf(stream.Cut()); {
	case refusal != nil:
		return refusal
	case n == 0 && openOf(ctx, true).Ticket != 0:
		return fmt.Errorf("%w: %w", errNoReceipt, err)
	case n == 0:
		return err
	case receipt[0] == ReceiptRefused && time.Since(opened) >= e.manager.AppTimeout && !hasData(stream):
		return ErrAppSilent
	case receipt[0] == ReceiptRefused:
		return ErrAppUnavailable
	case receipt[0] == ReceiptDenied && openOf(ctx, true).Dialed.IsValid():
		return ErrDenied
	case receipt[0] == ReceiptDelayed:
		e.Attempts.interruptedAt.set(0)
		return nil
	default:
		if tentative, ok := ctx.Value(tentativeKey{}).(*Tentative); ok {
			tentative.Unconfirmed = receipt[0] == ReceiptTentative
		}

		return nil
	}
}

// hasData reports whether a byte follows a refusal; see RefuseSlowly. Otherwise, the end of the stream follows at once.
func hasData(stream Stream) bool {
	n, _ := stream.Conn().Read(make([]byte, 1))

	return n > 0
}

// RefuseSlowly ends an inbound session whose application has failed, but took as long to do so as a full accept queue would. A second
// byte tells the caller not to wait for it.
func RefuseSlowly(stream Stream) {
	_, _ = stream.Conn().Write([]byte{ReceiptRefused}) // a disconnected caller doesn't need it
	stream.Reject(ReceiptRefused)
}

// declineReservations remembers that the endpoint didn't understand a reservation, and returns ErrNoReservations.
func (e *Endpoint) declineReservations() error {
	e.declinesUntil.set(declineTime)

	return ErrNoReservations
}

// AnnounceRefusal tells the caller's proxy which resource the destination lacks for a stream.
func AnnounceRefusal(stream Stream, lacking share.Resource) {
	stream.AnnounceCut(overloadPrefix + string(lacking))
}

// RefusalOf returns the refusal that a cut announces, or nil. cut may be nil.
func RefusalOf(cut *meshlink.CutError) *share.Refusal {
	if cut == nil {
		return nil
	}

	name, ok := strings.CutPrefix(cut.Reason, overloadPrefix)
	if !ok || !share.Resource(name).Known() {
		return nil
	}

	return &share.Refusal{Resource: share.Resource(name), AtDestination: true}
}

// IsRefusal reports whether err means that a proxy lacked a resource.
func IsRefusal(err error) bool {
	_, ok := errors.AsType[*share.Refusal](err)

	return ok
}
