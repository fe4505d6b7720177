package sock

import (
	"net"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// Hangups reports when the remote side closes a socket that another goroutine owns. Unlike a blocked read, a watch costs nothing
// while data flows. The zero value is ready to use, and it is safe for concurrent use.
type Hangups struct {
	mu       sync.Mutex
	epoll    *os.File // nil until the first watch
	fd       int
	closed   bool
	lastID   int32
	watchers map[int32]func()
	running  sync.WaitGroup
}

// Watch calls notify at most once, when nc is closed or reset by its peer. notify must not block, and may still run just after stop
// returns. If the kernel can't watch nc, notify is never called.
func (h *Hangups) Watch(nc net.Conn, notify func()) (stop func()) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.closed || h.epoll == nil && !h.startLocked() {
		return func() {}
	}

	h.lastID++
	id := h.lastID
	h.watchers[id] = notify

	// The kernel removes the entry when the socket is closed.
	Control(nc, func(fd uintptr) {
		event := unix.EpollEvent{Events: unix.EPOLLRDHUP | unix.EPOLLONESHOT, Fd: id}
		_ = unix.EpollCtl(h.fd, unix.EPOLL_CTL_ADD, int(fd), &event)
	})

	return func() { h.take(id) }
}

func (h *Hangups) take(id int32) func() {
	h.mu.Lock()
	defer h.mu.Unlock()

	notify := h.watchers[id]
	delete(h.watchers, id)

	return notify
}

func (h *Hangups) startLocked() bool {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return false
	}

	_ = unix.SetNonblock(fd, true) // makes the runtime poll it; this can't fail for a new descriptor
	epoll := os.NewFile(uintptr(fd), "hangups")

	h.epoll, h.fd, h.watchers = epoll, fd, map[int32]func(){}
	h.running.Go(func() { h.run(epoll) })

	return true
}

func (h *Hangups) run(epoll *os.File) {
	raw, err := epoll.SyscallConn()
	if err != nil {
		return
	}

	events := make([]unix.EpollEvent, 64)

	// Read returns when the file is closed.
	_ = raw.Read(func(fd uintptr) bool {
		for {
			count, _ := unix.EpollWait(int(fd), events, 0)
			if count <= 0 {
				return false
			}

			for _, event := range events[:count] {
				if notify := h.take(event.Fd); notify != nil {
					notify()
				}
			}
		}
	})
}

// Close ends all watches.
func (h *Hangups) Close() {
	h.mu.Lock()
	epoll := h.epoll
	h.closed = true
	h.mu.Unlock()

	if epoll != nil {
		_ = epoll.Close()
		h.running.Wait()
	}
}
