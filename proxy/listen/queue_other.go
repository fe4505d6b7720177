//go:build !linux

package listen

import (
	"net"
	"os"
)

// ResetQueue does nothing, because only the proxy holds listening sockets on this system.
func ResetQueue(*os.File) int { return 0 }

// SetBacklog does nothing, because a listener's backlog is fixed on this system.
func SetBacklog(net.Listener, int) {}
