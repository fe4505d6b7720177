package notify

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// AsService runs a program, and returns its exit code. systemd stops it by a signal, so stop is nil.
func AsService(_ string, run func(stop <-chan struct{}) int) int { return run(nil) }

// Reloading says that the configuration is being read again; Ready ends it.
func Reloading() string {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // it is always there
	return fmt.Sprintf("RELOADING=1\nMONOTONIC_USEC=%d", now.Nano()/int64(time.Microsecond))
}

// isService is about Windows.
func isService(func(string) string) bool { return false }
