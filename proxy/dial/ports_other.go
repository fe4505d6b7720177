//go:build !linux

package dial

import (
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"
)

// wsaAddressInUse is WSAEADDRINUSE, with which Windows reports that no source port is left.
const wsaAddressInUse = syscall.Errno(10048)

// sourcePorts leaves the choice of source ports to the kernel.
type sourcePorts struct{}

// dial makes one connection attempt.
func (*sourcePorts) dial(ctx context.Context, dialer net.Dialer, address string) (net.Conn, error) {
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if errors.Is(err, wsaAddressInUse) {
		return nil, fmt.Errorf("%w: %w", ErrNoPorts, err)
	}

	return conn, err
}
