//go:build !linux

package dial

import (
	"context"
	"net"
	"net/netip"
	"os"

	"github.com/meshd/meshd/internal/system"
)

// Network is another network namespace. No plan names one here.
type Network struct{}

// NewNetwork returns a Network that connects to nothing.
func NewNetwork(_, _ *os.File) *Network { return &Network{} }

// Close does nothing.
func (*Network) Close() {}

// TCP fails.
func (*Network) TCP(context.Context, netip.AddrPort) (*net.TCPConn, error) {
	return nil, system.NeedsLinux("a network namespace")
}
