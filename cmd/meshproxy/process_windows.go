package meshproxy

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"
)

// respawner never starts a process on Windows, because feed.NewTakeoverPair fails first.
type respawner struct {
	systemd    bool
	handedOver atomic.Bool
	over       chan struct{}
}

func newRespawner(bool, []string, func(string) string) (*respawner, error) { return &respawner{}, nil }

func (*respawner) start(*os.File) (*os.Process, error) { return nil, errors.ErrUnsupported }
func (*respawner) serves()                             {}
func (*respawner) whenOrphaned(func())                 {}
func (*respawner) wait() int                           { return 0 }

func listenRestart(context.Context, string, *slog.Logger) net.Listener { return nil }

// followSignals starts a drain on Ctrl-C. A second Ctrl-C exits immediately.
func (p *process) followSignals() (forget func()) {
	ctx, reset := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() {
		reset()
		p.end()
	})

	return func() {}
}

func peerPID(net.Conn) int { return 0 }

func awaitExit(int, time.Duration) {}

// takeoverFD is never open on Windows.
const takeoverFD = 3
