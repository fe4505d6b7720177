// Package notify reports a process's status to the service manager over the socket in NOTIFY_SOCKET;
// see sd_notify(3). It does nothing if that variable is not set.
package notify

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
)

// States that a service manager recognizes.
const (
	Ready    = daemon.SdNotifyReady
	Stopping = daemon.SdNotifyStopping
)

const socketVariable = "NOTIFY_SOCKET"

// AgentService is the agent's service name. Windows notifies it of a shutdown before it stops other services.
const AgentService = "meshd-agent"

// Status returns a notification with a human-readable status line.
func Status(text string) string { return "STATUS=" + strings.ReplaceAll(text, "\n", " ") }

// Reloading returns the state that announces a configuration reload. Send Ready when the reload is done.
func Reloading() string { return daemon.SdNotifyReloading + "\n" + daemon.SdNotifyMonotonicUsec() }

// Managed reports whether this process was started directly by a service manager that expects notifications. The environment
// alone isn't enough: children inherit it, and a container's first process may have its runtime's. systemd before version 248
// doesn't identify the process.
func Managed(env func(string) string) bool {
	if isService(env) {
		return true
	}
	self := strconv.Itoa(os.Getpid())
	meant := env("SYSTEMD_EXEC_PID")
	return env(socketVariable) != "" && self != "1" && (meant == "" || meant == self)
}

// exitConfig is EX_CONFIG of sysexits.h.
const exitConfig = 78

// BadConfig returns the exit status for an invalid command line or file. It is usage, or 78 under a service manager, which must
// distinguish it from a crash: a Go process exits with 2 when it panics or a watchdog aborts it.
func BadConfig(env func(string) string, usage int) int {
	if Managed(env) {
		return exitConfig
	}
	return usage
}

// Send sends states in one message. It does nothing without a service manager. An error means that the message could not be delivered.
func Send(states ...string) error {
	if _, err := daemon.SdNotify(false, strings.Join(states, "\n")); err != nil {
		return fmt.Errorf("notify the service manager: %w", err)
	}
	return nil
}

// Watch sends watchdog notifications until ctx is done. It skips a notification unless alive returns nil within the interval.
func Watch(ctx context.Context, alive func(context.Context) error) error {
	// daemon.SdWatchdogEnabled would turn the watchdog off after a hot restart, because WATCHDOG_PID names the first process.
	usec, _ := strconv.ParseInt(os.Getenv("WATCHDOG_USEC"), 10, 64) // 0 if there is no watchdog
	every := time.Duration(usec) * time.Microsecond / 3
	if every <= 0 || os.Getenv(socketVariable) == "" {
		return nil
	}
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		check, cancel := context.WithTimeout(ctx, every)
		err := alive(check)
		cancel()
		if err == nil {
			err = Send(daemon.SdNotifyWatchdog)
		}
		if err != nil && ctx.Err() == nil {
			_ = Send(Status("not responding: " + err.Error())) // the manager will notice the missed notification anyway
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}
