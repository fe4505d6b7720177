package dial

import (
	"context"
	"net"
	"net/netip"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/sock"
)

// connect makes one connection attempt. A source port of 0 leaves the choice to the kernel.
func connect(ctx context.Context, r route, sourcePort uint16, deadline time.Time) (*sock.Conn, error) {
	socket, err := sock.NewUnconnected(r.to.Addr())
	if err != nil {
		return nil, dialError(r.to, err)
	}

	return connectSocket(ctx, socket, r, sourcePort, deadline)
}

// connectSocket is connect with a given socket, of which it takes ownership.
func connectSocket(ctx context.Context, socket sock.Unconnected, r route, sourcePort uint16, deadline time.Time) (*sock.Conn, error) {
	if err := bindSource(socket, r, sourcePort); err != nil {
		socket.Close()
		return nil, dialError(r.to, err)
	}

	if isTentative(ctx) {
		_ = socket.SetOption(unix.IPPROTO_TCP, unix.TCP_QUICKACK, 0) // if this fails, the application just accepts sooner
	}

	conn, err := socket.Connect(ctx, r.to, deadline, KeepAlive())
	if err != nil {
		return nil, dialError(r.to, err)
	}

	return conn, nil
}

func bindSource(socket sock.Unconnected, r route, port uint16) error {
	if r.loopbackOnly { // since Linux 5.7, this needs no capability
		if err := unix.BindToDevice(int(socket), "lo"); err != nil {
			return os.NewSyscallError("setsockopt", err)
		}
	}

	source := r.source

	var err error

	switch {
	case port != 0: // other connections share it
		err = socket.SetOption(unix.SOL_SOCKET, unix.SO_REUSEADDR, 1)
	case source.IsValid(): // otherwise, bind would choose a port, and reserve it for all destinations
		err = socket.SetOption(unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1)
	default:
		return nil
	}

	if err != nil {
		return err
	}

	if !source.IsValid() {
		source = netip.IPv6Unspecified()
		if r.to.Addr().Unmap().Is4() {
			source = netip.IPv4Unspecified()
		}
	}

	return socket.Bind(netip.AddrPortFrom(source, port))
}

func dialError(to netip.AddrPort, err error) error {
	return &net.OpError{Op: "dial", Net: "tcp", Addr: net.TCPAddrFromAddrPort(to), Err: err}
}
