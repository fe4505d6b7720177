package capture

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"
)

// listenTransparent listens on a free port, with a socket that a tproxy rule can deliver to.
func listenTransparent(ctx context.Context, address netip.Addr) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var optionErr error
		err := raw.Control(func(fd uintptr) {
			optionErr = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_TRANSPARENT, 1) // it applies to IPv6 too
		})

		return errors.Join(err, optionErr)
	}}
	config.SetMultipathTCP(false) // older kernels lack the option for MPTCP sockets

	return config.Listen(ctx, "tcp", netip.AddrPortFrom(address, 0).String())
}
