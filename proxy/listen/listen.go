// Package listen opens a plan's listening sockets as files that the agent and the proxy can pass to each other, and identifies the
// socket behind such a file.
package listen

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// MaxBacklog makes SetBacklog use the system's limit. Older kernels store the length in 16 bits.
const MaxBacklog = 1<<16 - 1

// SetMode applies the listener's configured mode to its Unix socket file. It does nothing for TCP.
func SetMode(l proxy.Listener) error {
	path, ok := l.UnixPath()
	if !ok {
		return nil
	}
	mode, err := catalog.ParseSocketMode(l.SocketMode)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", path, err)
	}
	return os.Chmod(path, mode)
}

// Remove closes a listening socket permanently, and removes a Unix socket's file. Other
// processes that hold that socket then receive no new connections.
func Remove(f *os.File) {
	if path, _ := boundTo(f); path != "" {
		_ = os.Remove(path) // otherwise Open removes it
	}
	_ = f.Close()
}

// BoundTo reports whether f is a listening socket bound to a listener's Address. Port 0 matches any port.
func BoundTo(f *os.File, address string) bool {
	path, at := boundTo(f)
	if want, ok := (proxy.Listener{Address: address}).UnixPath(); ok {
		return path == want
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return false
	}
	want, err := netip.ParseAddrPort(net.JoinHostPort(cmp.Or(host, "::"), port))
	if err != nil || !at.IsValid() {
		return false
	}
	bothAny := at.Addr().IsUnspecified() && want.Addr().IsUnspecified()
	return (want.Port() == 0 || at.Port() == want.Port()) && (bothAny || at.Addr() == want.Addr().Unmap())
}

// Control calls use with f's descriptor. File.Fd would switch the socket to blocking mode in every process that shares it.
func Control(f *os.File, use func(fd int) error) error {
	raw, err := f.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = raw.Control(func(fd uintptr) { failed = use(int(fd)) })
	return errors.Join(err, failed)
}
