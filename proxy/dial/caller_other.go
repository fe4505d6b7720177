//go:build !linux

package dial

import (
	"syscall"

	"github.com/meshd/meshd/internal/system"
)

func deferPort(_, _ string, _ syscall.RawConn) error {
	return system.NeedsLinux("preserve_caller_address")
}

func bindToLoopback(network, address string, raw syscall.RawConn) error {
	return deferPort(network, address, raw)
}

func delayACK(uintptr) {}
