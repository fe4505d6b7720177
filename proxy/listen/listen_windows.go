package listen

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"golang.org/x/sys/windows"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// Passable is false, because a socket belongs to one completion port and can't be shared. A file from Open is only a
// placeholder, whose name is the address plus a random string. Listener opens the actual socket.
const Passable = false

// exclusiveAddress is SO_EXCLUSIVEADDRUSE. Without it, another process could bind the same port and steal connections.
const exclusiveAddress = ^windows.SO_REUSEADDR

// Open returns a file for a TCP listener, if its address is free.
func Open(ctx context.Context, l proxy.Listener) (*os.File, error) {
	if _, isPath := l.UnixPath(); isPath || l.Kind == proxy.ListenSeed || l.Kind.Datagrams() {
		return nil, system.NeedsLinux("a non-TCP listener")
	}
	trial, err := bind(ctx, l.Address, net.KeepAliveConfig{})
	if err != nil {
		return nil, err
	}
	_ = trial.Close() // it has accepted nothing
	nothing, err := windows.Open(os.DevNull, windows.O_RDONLY|windows.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", l.Address, err)
	}
	return os.NewFile(uintptr(nothing), trial.Addr().String()+" "+rand.Text()), nil
}

// Listener returns a net.Listener for a file from Open. The caller still owns the file.
func Listener(f *os.File, keepAlive net.KeepAliveConfig) (net.Listener, error) {
	_, at := boundTo(f)
	return bind(context.Background(), at.String(), keepAlive)
}

func bind(ctx context.Context, address string, keepAlive net.KeepAliveConfig) (net.Listener, error) {
	config := net.ListenConfig{KeepAliveConfig: keepAlive, Control: func(_, _ string, raw syscall.RawConn) (err error) {
		closed := raw.Control(func(fd uintptr) {
			err = windows.SetsockoptInt(windows.Handle(fd), windows.SOL_SOCKET, exclusiveAddress, 1)
		})
		return errors.Join(closed, err)
	}}
	return config.Listen(ctx, "tcp", address)
}

// boundTo returns the address that a file stands for. It is zero for any other file.
func boundTo(f *os.File) (path string, at netip.AddrPort) {
	address, _, _ := strings.Cut(f.Name(), " ")
	at, _ = netip.ParseAddrPort(address)
	return "", at
}

// Cookie returns a unique ID for a file from Open.
func Cookie(f *os.File) (uint64, error) {
	hash := fnv.New64()
	_, err := hash.Write([]byte(f.Name()))
	return hash.Sum64(), err
}

// Duplicate fails: see Passable.
func Duplicate(*os.File) (*os.File, error) { return nil, system.NeedsLinux("passing sockets") }
