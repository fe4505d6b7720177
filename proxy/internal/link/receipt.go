package link

import (
	"context"
	"errors"
	"strings"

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
)

// ReceiptTimeout exceeds the time that the destination's proxy may need to connect, even to an external host over TLS.
const ReceiptTimeout = 3 * dial.HostTimeout

// overloadPrefix precedes the resource in the cut frame that explains a refused session.
const overloadPrefix = "overload/"

// ErrAppUnavailable means that an endpoint's proxy is up, but its application is down.
var ErrAppUnavailable = errors.New("its application is not accepting connections")

// awaitReceipt returns an error if the session should try another instance. That is safe because nothing has been read from the client.
// A denial isn't the instance's fault: the session just sees a broken connection, as it would without receipts.
func awaitReceipt(ctx context.Context, stream Stream) error {
	ctx, cancel := context.WithTimeout(ctx, ReceiptTimeout)
	defer cancel()

	stop := context.AfterFunc(ctx, func() { _ = stream.Conn().Close() })

	err := readReceipt(stream)
	if !stop() {
		return ctx.Err()
	}

	return err
}

func readReceipt(stream Stream) error {
	var receipt [1]byte

	n, err := stream.Conn().Read(receipt[:])

	switch refusal := RefusalOf(stream.Cut()); {
	case refusal != nil:
		return refusal
	case n == 0:
		return err
	case receipt[0] == ReceiptRefused:
		return ErrAppUnavailable
	default:
		return nil
	}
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
