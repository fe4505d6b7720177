//go:build !linux

package dial

import (
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/sock"
)

// wsaAddressInUse is WSAEADDRINUSE, with which Windows reports that no source port is left.
const wsaAddressInUse = syscall.Errno(10048)

// sourcePorts leaves the choice of source ports to the kernel.
type sourcePorts struct{}

// dial makes one connection attempt.
func (*sourcePorts) dial(ctx context.Context, r route, deadline time.Time) (*sock.Conn, error) {
	if r.loopbackOnly {
		return nil, system.NeedsLinux("preserve_caller_address")
	}

	dialer := net.Dialer{Deadline: deadline, KeepAliveConfig: KeepAlive()}
	if r.source.IsValid() {
		dialer.LocalAddr = &net.TCPAddr{IP: r.source.AsSlice()}
	}

	conn, err := dialer.DialContext(ctx, "tcp", r.to.String())
	if errors.Is(err, wsaAddressInUse) {
		return nil, fmt.Errorf("%w: %w", ErrNoPorts, err)
	}

	if err != nil {
		return nil, err
	}

	stream, _ := conn.(sock.Stream) // always a *net.TCPConn

	return sock.New(stream), nil
}
