// Package pidfd watches and signals a process that isn't a child, without ever mistaking another process for it.
//
// It needs Linux 5.3, or 6.5 for a process outside the caller's PID namespace. Such a process can be watched, but not signaled.
package pidfd

import "errors"

// ErrExited is returned by Open if the process no longer exists.
var ErrExited = errors.New("the process has exited")

// ID identifies a process until the next boot. It is zero for a process that /proc doesn't show.
type ID struct {
	// PID is in the caller's PID namespace.
	PID int `json:"pid"`
	// Namespace identifies that namespace.
	Namespace string `json:"namespace"`
	// Started is the start time, in clock ticks since boot.
	Started uint64 `json:"started"`
}

// Process is a handle to one process. It is not safe for concurrent use.
type Process struct {
	fd int
	id ID
}

// ID returns the argument with which Open finds the process again.
func (p *Process) ID() ID { return p.id }
