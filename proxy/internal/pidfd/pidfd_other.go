//go:build !linux

package pidfd

import (
	"errors"
	"net"
)

// BootID returns "", because it needs Linux.
func BootID() string { return "" }

// OfPeer fails, because it needs Linux.
func OfPeer(net.Conn, int) (*Process, error) { return nil, errors.ErrUnsupported }

// Open fails, because it needs Linux.
func Open(ID) (*Process, error) { return nil, errors.ErrUnsupported }

// Close does nothing.
func (*Process) Close() {}

// Exited returns false.
func (*Process) Exited() bool { return false }

// Kill fails, because it needs Linux.
func (*Process) Kill() error { return errors.ErrUnsupported }

// Resume fails, because it needs Linux.
func (*Process) Resume() error { return errors.ErrUnsupported }

// IsParentOf returns false.
func (*Process) IsParentOf(*Process) bool { return false }

// MayHaveConnections returns true.
func (*Process) MayHaveConnections() bool { return true }
