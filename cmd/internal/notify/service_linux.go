package notify

import (
	"context"
	"os/exec"
	"strings"
	"time"
)

// AsService calls run and returns its exit code. systemd stops the process with a signal, so stop is nil.
func AsService(_ string, run func(stop <-chan struct{}) int) int { return run(nil) }

// stateTimeout bounds the query for systemd's state, which delays every restart of the agent.
const stateTimeout = 2 * time.Second

// MachineStopping reports whether systemd is shutting down or rebooting the machine. It returns false if that is unknown.
func MachineStopping(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, stateTimeout)
	defer cancel()
	query := exec.CommandContext(ctx, "systemctl", "is-system-running")
	query.Env = []string{}     // systemctl would otherwise send its exit status to NOTIFY_SOCKET
	state, _ := query.Output() // it fails in every state except "running"
	return strings.TrimSpace(string(state)) == "stopping"
}

// isService reports whether this is a Windows service, so it is always false here.
func isService(func(string) string) bool { return false }
