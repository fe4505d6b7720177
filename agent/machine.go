package agent

import (
	"context"
	"net"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/internal/system"
)

// Machine replaces the kernel's network stack, so that a simulation can run many agents in one process on a fake clock.
//
// An agent on a Machine never waits for the kernel: it ignores signals and address changes, polls its services directory, and opens no
// sockets for its proxy. Optional features with their own sockets, such as DNS and the metrics endpoint, must be off.
type Machine interface {
	system.Dialer
	// ListenLocal opens one of the agent's Unix sockets.
	ListenLocal(path string) (net.Listener, error)
	// ListeningSockets returns the TCP sockets that applications are listening on.
	ListeningSockets() ([]procnet.Socket, error)
	// SocketClosed returns a channel that is closed when the next of those sockets closes.
	SocketClosed() <-chan struct{}
}

// listen opens the feed socket or the local API's socket.
func (c Config) listen(ctx context.Context, path string, gid int) (net.Listener, error) {
	if c.Machine != nil {
		return c.Machine.ListenLocal(path)
	}

	return listenLocal(ctx, path, gid)
}

// checksOn returns a configuration whose health checks probe machine, or the real host if machine is nil.
func checksOn(machine Machine, config check.Config) check.Config {
	if machine != nil {
		config.Dial = machine.DialContext
		config.Sockets = machine.ListeningSockets
		config.SocketClosed = machine.SocketClosed
	}

	return config
}
