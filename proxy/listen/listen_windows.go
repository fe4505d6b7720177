package listen

import (
	"context"
	"crypto/rand"
	"errors"
	"hash/fnv"
	"net"
	"net/netip"
	"os"

	"golang.org/x/sys/windows"

	"github.com/meshd/meshd/catalog/system"
	"github.com/meshd/meshd/proxy"
)

// Passable is false: a socket belongs to the completion port of one process, so mesh-proxy opens its own.
const Passable = false

const (
	// exclusiveAddress is SO_EXCLUSIVEADDRUSE. Without it, another process could bind the same port and take connections.
	exclusiveAddress = ^windows.SO_REUSEADDR
	// backlog is SOMAXCONN_HINT(4096): plain numbers are cut to 200.
	backlog = -4096
)

// Open opens the socket of a TCP listener. It doesn't use package net, which would tie the socket to this descriptor.
func Open(_ context.Context, l proxy.Listener) (*os.File, error) {
	if _, isPath := l.UnixPath(); isPath || l.Kind == proxy.ListenSeed || l.Kind.Datagrams() {
		return nil, system.NeedsLinux("a listener for anything but TCP")
	}
	address, err := net.ResolveTCPAddr("tcp", l.Address)
	if err != nil {
		return nil, err
	}
	at := address.AddrPort()
	var socket windows.Handle
	if ip := at.Addr().Unmap(); ip.Is4() {
		socket, err = open(windows.AF_INET, &windows.SockaddrInet4{Addr: ip.As4(), Port: address.Port})
	} else if socket, err = open(windows.AF_INET6, &windows.SockaddrInet6{Addr: ip.As16(), Port: address.Port}); errors.Is(err, windows.WSAEAFNOSUPPORT) && !ip.IsValid() {
		socket, err = open(windows.AF_INET, &windows.SockaddrInet4{Port: address.Port})
	}
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Addr: address, Err: err}
	}
	return newFile(socket), nil
}

func open(family int32, at windows.Sockaddr) (windows.Handle, error) {
	socket, err := windows.WSASocket(family, windows.SOCK_STREAM, windows.IPPROTO_TCP, nil, 0, windows.WSA_FLAG_OVERLAPPED|windows.WSA_FLAG_NO_HANDLE_INHERIT)
	if err != nil {
		return 0, err
	}
	if family == windows.AF_INET6 {
		err = windows.SetsockoptInt(socket, windows.IPPROTO_IPV6, windows.IPV6_V6ONLY, 0)
	}
	if err == nil {
		err = windows.SetsockoptInt(socket, windows.SOL_SOCKET, exclusiveAddress, 1)
	}
	if err == nil {
		err = windows.Bind(socket, at)
	}
	if err == nil {
		err = windows.Listen(socket, backlog)
	}
	if err != nil {
		_ = windows.Closesocket(socket)
	}
	return socket, err
}

// newFile gives a socket a name that no other has.
func newFile(socket windows.Handle) *os.File { return os.NewFile(uintptr(socket), rand.Text()) }

// boundTo returns the address of a socket. It is zero if f is anything else.
func boundTo(f *os.File) (path string, at netip.AddrPort) {
	_ = Control(f, func(fd int) error { // a closed file is bound to nothing
		sa, err := windows.Getsockname(windows.Handle(fd))
		switch sa := sa.(type) {
		case *windows.SockaddrInet4:
			at = netip.AddrPortFrom(netip.AddrFrom4(sa.Addr), uint16(sa.Port))
		case *windows.SockaddrInet6:
			at = netip.AddrPortFrom(netip.AddrFrom16(sa.Addr).Unmap(), uint16(sa.Port))
		}
		return err
	})
	return "", at
}

// Cookie returns a number that tells a socket of Open from all others.
func Cookie(f *os.File) (uint64, error) {
	hash := fnv.New64()
	_, err := hash.Write([]byte(f.Name()))
	return hash.Sum64(), err
}

// Duplicate fails: see Passable.
func Duplicate(*os.File) (*os.File, error) { return nil, system.NeedsLinux("passing sockets") }
