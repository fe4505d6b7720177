//go:build !linux

package capture

import (
	"context"
	"net"
	"net/netip"

	"github.com/meshd/meshd/internal/system"
)

func listenTransparent(context.Context, netip.Addr) (net.Listener, error) {
	return nil, system.NeedsLinux("testing the last hop")
}
