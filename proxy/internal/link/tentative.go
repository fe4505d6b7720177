package link

import (
	"context"

	"github.com/meshd/meshd/proxy/sock"
)

// confirmation is the caller's first byte after ReceiptTentative, if its client has connected. Otherwise, the caller ends the session.
const confirmation = 1

// Tentative is the caller's side of a session with meshlink.Open.Tentative. The zero value needs no confirmation.
type Tentative struct {
	// Unconfirmed is set while the destination is waiting for Confirm.
	Unconfirmed bool
}

type tentativeKey struct{}

// With makes the session that is opened with the returned context record its receipt in t.
func (t *Tentative) With(ctx context.Context) context.Context {
	return context.WithValue(ctx, tentativeKey{}, t)
}

// Confirm lets the application accept the session. Call it before the session's first write.
func (t *Tentative) Confirm(session sock.Duplex) {
	if t.Unconfirmed {
		t.Unconfirmed = false
		_, _ = session.Write([]byte{confirmation}) // the session finds out if the link is broken
	}
}

// AwaitConfirmation sends ReceiptTentative, and reports whether the caller confirms the session.
func AwaitConfirmation(session sock.Duplex) bool {
	if _, err := session.Write([]byte{ReceiptTentative}); err != nil {
		return false
	}

	var response [1]byte
	n, _ := session.Read(response[:])

	return n > 0
}
