package dataplane

import (
	"context"
	"errors"
	"net"

	"github.com/meshd/meshd/proxy/dial"
)

// A receipt is the first byte from the destination's proxy under alpnReceipt. It says whether the application has accepted the session.
const (
	receiptRefused  = 0
	receiptAccepted = 1
)

// receiptTimeout is longer than that proxy may take to connect, also to a host outside the mesh and with TLS.
const receiptTimeout = 3 * dial.HostTimeout

// errTurnedAway counts against an endpoint whose proxy works and whose application does not.
var errTurnedAway = errors.New("its application accepts no connection")

// awaitReceipt returns an error if another instance should get the session. That is safe, as nothing is read from the client before.
// A connection that breaks is no such error: that is how a denial looks, which is no fault of the instance. The session finds it broken.
func awaitReceipt(ctx context.Context, conn net.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	var receipt [1]byte
	n, _ := conn.Read(receipt[:])
	switch {
	case !stop():
		return ctx.Err()
	case n == 1 && receipt[0] != receiptAccepted:
		return errTurnedAway
	default:
		return nil
	}
}

// turnAway ends a connection from the mesh that carried nothing.
func turnAway(conn net.Conn, alpn string, reason Reason) {
	if alpn != alpnReceipt || reason != ReasonConnect && reason != ReasonUnknownName && reason != ReasonDraining {
		reset(conn)
		return
	}
	_, _ = conn.Write([]byte{receiptRefused}) // a caller that has gone needs none
	_ = conn.Close()
}
