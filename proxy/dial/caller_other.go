//go:build !linux

package dial

import (
	"syscall"

	"github.com/meshd/meshd/internal/system"
)

// deferPort does nothing: on these systems, bind always chooses the source port.
func deferPort(_, _ string, _ syscall.RawConn) error { return nil }

func bindToLoopback(_, _ string, _ syscall.RawConn) error {
	return system.NeedsLinux("preserve_caller_address")
}

func delayACK(uintptr) {}
