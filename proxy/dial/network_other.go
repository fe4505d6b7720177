//go:build !linux

package dial

import (
	"context"
	"net/netip"
	"os"
	"time"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/sock"
)

// Network is another network namespace. No plan names one here.
type Network struct{}

// NewNetwork returns a Network that connects to nothing.
func NewNetwork(_, _ *os.File) *Network { return &Network{} }

// Close does nothing.
func (*Network) Close() {}

// TCP fails.
func (*Network) TCP(context.Context, netip.AddrPort, time.Duration) (*sock.Conn, error) {
	return nil, system.NeedsLinux("a network namespace")
}
