package notify

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// AsService runs a program, and returns its exit code. systemd stops it by a signal, so the context doesn't end.
func AsService(_ string, run func(stop context.Context) int) int { return run(context.Background()) }

// Reloading says that the configuration is being read again; Ready ends it.
func Reloading() string {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // it is always there
	return fmt.Sprintf("RELOADING=1\nMONOTONIC_USEC=%d", now.Nano()/int64(time.Microsecond))
}

// isService is about Windows.
func isService(func(string) string) bool { return false }
