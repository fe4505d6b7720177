package capture

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
	"github.com/meshd/meshd/internal/retry"
)

// ruleEventPause limits how often changes to the IP rules trigger a check.
const ruleEventPause = 5 * time.Millisecond

// ipRuleWatch signals changes to the IP rules. The zero value signals nothing until it is started.
type ipRuleWatch struct {
	changed chan struct{}
	socket  *os.File
	reader  sync.WaitGroup
}

// start subscribes to the calling thread's network, unless it already has. If that fails, polling finds the changes.
func (w *ipRuleWatch) start(ctx context.Context) {
	if w.socket != nil {
		return
	}

	const groups = 1<<(unix.RTNLGRP_IPV4_RULE-1) | 1<<(unix.RTNLGRP_IPV6_RULE-1)

	socket, err := netlink.OpenFile(unix.NETLINK_ROUTE, groups)
	if err != nil {
		return
	}

	w.socket = socket
	w.changed = make(chan struct{}, 1)

	w.reader.Go(func() {
		for awaitMessages(w.socket) == nil {
			select {
			case w.changed <- struct{}{}:
			default:
			}

			retry.Sleep(ctx, ruleEventPause)
		}
	})
}

func (w *ipRuleWatch) stop() {
	if w.socket != nil {
		_ = w.socket.Close()
		w.reader.Wait()
	}
}

// awaitMessages waits until a nonblocking netlink socket has messages or has lost some, and discards them.
func awaitMessages(socket *os.File) error {
	raw, err := socket.SyscallConn()
	if err != nil {
		return err
	}

	return raw.Read(func(fd uintptr) (received bool) {
		var discarded [1]byte

		for {
			_, err := unix.Read(int(fd), discarded[:])
			if err != nil && !errors.Is(err, unix.ENOBUFS) {
				return received
			}

			received = true
		}
	})
}
