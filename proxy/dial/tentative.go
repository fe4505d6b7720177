package dial

import (
	"context"
	"time"
)

// TentativeFor is how long Linux withholds the last packet of a tentative handshake.
const TentativeFor = 200 * time.Millisecond

type tentativeKey struct{}

// Tentatively makes dials with the returned context withhold the last packet of the TCP handshake, so that the server can't accept the
// connection yet. A write, sock.Conn.QuickAck or TentativeFor completes it. After a reset, the server never learns of it.
func Tentatively(ctx context.Context) context.Context {
	return context.WithValue(ctx, tentativeKey{}, true)
}

func isTentative(ctx context.Context) bool { return ctx.Value(tentativeKey{}) != nil }
