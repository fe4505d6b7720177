//go:build !linux

package procnet

import (
	"net/netip"

	"github.com/meshd/meshd/internal/system"
)

// DaemonAt always fails.
func DaemonAt(_, _ netip.AddrPort, _ string, _ []uint32) (int, error) {
	return 0, system.NeedsLinux("identifying a caller")
}

// HasVariable always returns false.
func HasVariable(int, string) bool { return false }
