package identity

import (
	"context"
	"errors"
	"net"
	"sync/atomic"

	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/ca"
)

// trustObserver records whether the last handshake failed on an untrusted server certificate. gRPC preserves only the text of that error.
type trustObserver struct {
	credentials.TransportCredentials
	untrusted *atomic.Bool
}

func (o trustObserver) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := o.TransportCredentials.ClientHandshake(ctx, authority, raw)
	o.untrusted.Store(errors.Is(err, ca.ErrUntrusted))

	return conn, info, err
}

func (o trustObserver) Clone() credentials.TransportCredentials {
	return trustObserver{o.TransportCredentials.Clone(), o.untrusted}
}
