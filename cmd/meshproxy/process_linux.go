package meshproxy

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/sock"
)

// followSignals installs the process's signal handlers. After forget, they only forward signals, and no longer refer to p.
func (p *process) followSignals() (forget func()) {
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP, syscall.SIGUSR2)

	target := new(atomic.Pointer[process])
	target.Store(p)
	go handleSignals(signals, p.respawner, target)

	return func() { target.Store(nil) }
}

// handleSignals handles signals. After a handover, the first process forwards them to its successors.
func handleSignals(signals <-chan os.Signal, r *respawner, target *atomic.Pointer[process]) {
	told := false
	for s := range signals {
		sig, _ := s.(syscall.Signal)
		r.signal(sig)

		if sig == syscall.SIGTERM || sig == syscall.SIGINT {
			if told { // a second signal exits immediately
				signal.Reset(sig)
				_ = syscall.Kill(os.Getpid(), sig)
			}
			told = true
		}

		switch p := target.Load(); {
		case p == nil:
		case sig == syscall.SIGHUP:
			p.plane.ReopenAccessLog()
		case sig != syscall.SIGUSR2:
			p.end()
		case !r.handedOver.Load():
			p.replaceLater(func(int, error) {})
		}
	}
}

// peerPID returns the PID of the process that listens at the other end of a Unix socket, or 0 if it is unknown.
func peerPID(conn net.Conn) (pid int) {
	sock.Control(conn, func(fd uintptr) {
		if peer, err := syscall.GetsockoptUcred(int(fd), syscall.SOL_SOCKET, syscall.SO_PEERCRED); err == nil {
			pid = int(peer.Pid)
		}
	})

	return pid
}

// awaitExit waits until a process has exited, or the timeout has passed. It doesn't wait for the first process outside systemd, which
// is this process's parent, and exits last.
func awaitExit(pid int, timeout time.Duration) {
	if pid == os.Getppid() {
		return
	}

	fd, err := unix.PidfdOpen(pid, 0)
	if err != nil { // it is gone, it runs in another PID namespace, or the kernel predates Linux 5.3
		return
	}
	defer func() { _ = unix.Close(fd) }()

	exit := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}} //nolint:gosec // a descriptor

	for deadline := time.Now().Add(timeout); ; {
		_, err := unix.Poll(exit, int(max(time.Until(deadline), 0).Milliseconds()))
		if !errors.Is(err, unix.EINTR) {
			return
		}
	}
}

// listenRestart opens the restart socket in the state directory, replacing any previous process's socket. On failure it returns
// nil, and mesh-proxy runs without the socket.
func listenRestart(ctx context.Context, state string, log *slog.Logger) net.Listener {
	path := filepath.Join(state, restartSocket)
	_ = os.Remove(path)
	var lc net.ListenConfig
	l, err := lc.Listen(ctx, "unix", path)
	if err != nil {
		log.LogAttrs(ctx, slog.LevelWarn, "mesh-proxy --restart will not be able to reach this process", slog.Any("error", err))
		return nil
	}
	if ul, ok := l.(*net.UnixListener); ok {
		ul.SetUnlinkOnClose(false) // it may be a successor's socket by then
	}
	return l
}
