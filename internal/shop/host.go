package shop

import (
	"context"
	"fmt"
	"net"
)

// The shop's ports are below the ephemeral range, so an outgoing connection can't take one before it is bound.
const (
	firstPort = 9481
	lastPort  = 19480
)

type dialFunc = func(ctx context.Context, address string) (net.Conn, error)

// A Host is a machine that runs part of the shop on its loopback address. It allocates ports from one goroutine at a time.
type Host struct {
	// Listen and Dial open TCP sockets on the machine.
	Listen func(ctx context.Context, address string) (net.Listener, error)
	Dial   func(ctx context.Context, address string) (net.Conn, error)

	portsTried uint16
}

// LocalHost returns the machine that this process runs on.
func LocalHost() *Host {
	return &Host{
		Listen: func(ctx context.Context, address string) (net.Listener, error) {
			return (&net.ListenConfig{}).Listen(ctx, "tcp", address)
		},
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", address)
		},
	}
}

// FreePort returns a port that isn't in use and that it hasn't returned before.
func (h *Host) FreePort(ctx context.Context) (uint16, error) {
	for port := firstPort + h.portsTried; port <= lastPort; port++ {
		h.portsTried++
		if l, err := h.Listen(ctx, loopback(port)); err == nil {
			return port, l.Close()
		}
	}
	return 0, fmt.Errorf("no free port on 127.0.0.1 between %d and %d", firstPort, lastPort)
}

func loopback(port uint16) string { return fmt.Sprintf("127.0.0.1:%d", port) }
