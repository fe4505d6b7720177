package system

import (
	"context"
	"net"
)

// Dialer opens connections. Components take one so that a simulation can put them on an in-memory network. *net.Dialer implements it.
type Dialer interface {
	DialContext(ctx context.Context, network, address string) (net.Conn, error)
}

// CredentialConn is an in-memory connection that knows the process at its other end. PeerOf asks it instead of the kernel.
type CredentialConn interface {
	PeerCredentials() Peer
}

// DialWith is like Dial, but uses dialer unless it is nil.
func DialWith(ctx context.Context, dialer Dialer, path string) (net.Conn, error) {
	if dialer == nil {
		return Dial(ctx, path)
	}

	return dialer.DialContext(ctx, "unix", path)
}
