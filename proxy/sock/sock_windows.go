package sock

import (
	"errors"
	"math"
	"net/netip"
	"slices"
	"syscall"
	"unsafe"

	"golang.org/x/sys/windows"

	"github.com/meshd/meshd/internal/system"
)

// On Windows, package net waits using overlapped calls. After FIONBIO, calls that are not
// overlapped return immediately, so the same socket can be tried first, as on Linux.

const (
	nonBlocking = 0x8004667e // FIONBIO
	// closePollMillis is how many milliseconds ClosedByPeer waits for a close.
	closePollMillis = 5
)

var poll = windows.NewLazySystemDLL("ws2_32.dll").NewProc("WSAPoll")

func prepare(raw syscall.RawConn) {
	_ = raw.Control(func(fd uintptr) { // both fail only for a closed socket
		on, none := uint32(1), uint32(0)
		_ = windows.WSAIoctl(windows.Handle(fd), nonBlocking, (*byte)(unsafe.Pointer(&on)), 4, nil, 0, &none, nil, 0) //nolint:gosec // it lives for the call
	})
}

// result maps a would-block error to syscall.EAGAIN, as on Linux.
func result(n uint32, err error) (int, error) {
	if errors.Is(err, windows.WSAEWOULDBLOCK) {
		return 0, syscall.EAGAIN
	}
	if err != nil {
		return 0, err
	}
	return int(n), nil
}

func bufferOf(p []byte) windows.WSABuf {
	return windows.WSABuf{Len: uint32(min(len(p), math.MaxInt32)), Buf: unsafe.SliceData(p)} //nolint:gosec // likewise
}

func receive(fd uintptr, p []byte, flags uint32) (int, error) {
	var n uint32
	err := windows.WSARecv(windows.Handle(fd), new(bufferOf(p)), 1, &n, &flags, nil, nil)
	return result(n, err)
}

func recv(fd uintptr, p []byte) (int, error) { return receive(fd, p, 0) }

func peek(fd uintptr) (int, error) { return Look(fd, make([]byte, 1)) }

// Look copies the pending data on a Conn's descriptor into p without consuming it. It returns syscall.EAGAIN if there is none.
func Look(fd uintptr, p []byte) (int, error) { return receive(fd, p, windows.MSG_PEEK) }

type message struct{ parts [3]windows.WSABuf }

// send sends as much of the parts as fits.
func (m *message) send(fd uintptr, parts *[3][]byte) (int, error) {
	var used, n uint32
	for _, p := range parts {
		if len(p) > 0 {
			m.parts[used] = bufferOf(p)
			used++
		}
	}
	err := windows.WSASend(windows.Handle(fd), &m.parts[0], used, &n, 0, nil, nil)
	return result(n, err)
}

// whenWritable tries once, and leaves the rest to package net, because nothing signals when a socket becomes writable again.
func (c *Conn) whenWritable(try func(fd uintptr) bool) error {
	done := false
	err := c.raw.Write(func(fd uintptr) bool {
		done = try(fd)
		return true
	})
	for _, p := range c.parts {
		if len(p) > 0 && !done && err == nil {
			var n int
			n, err = c.Stream.Write(p)
			c.sent += n
		}
	}
	return err
}

// ClosedByPeer reports whether the remote side has stopped sending. It waits briefly, because a socket with
// unread data is always readable on Windows, so a caller waiting for more data would spin.
func ClosedByPeer(fd uintptr) bool {
	one := struct { // WSAPOLLFD; errors and hangups are always reported
		fd              uintptr
		events, revents int16
	}{fd: fd}
	n, _, _ := poll.Call(uintptr(unsafe.Pointer(&one)), 1, closePollMillis) //nolint:gosec // it lives for the call
	return int32(n) == 1                                                    //nolint:gosec // a C int
}

// Exhausted reports whether connecting failed because this host has no descriptor, memory or port left.
func Exhausted(err error) bool {
	errno, _ := errors.AsType[syscall.Errno](err)
	return slices.Contains([]syscall.Errno{windows.WSAEMFILE, windows.WSAENOBUFS, windows.WSAEADDRINUSE, windows.WSAEADDRNOTAVAIL}, errno)
}

// QuickAck does nothing.
func (*Conn) QuickAck() {}

// Unacknowledged returns false, because the information isn't available.
func (*Conn) Unacknowledged() bool { return false }

// Unsent returns false, because the information isn't available.
func (*Conn) Unsent() bool { return false }

// OriginalDestination fails.
func (*Conn) OriginalDestination() (netip.AddrPort, error) {
	return netip.AddrPort{}, system.NeedsLinux("capture")
}

// Peer always fails, so a listener restricted to one workload rejects every caller.
func (*Conn) Peer() (Peer, error) { return Peer{}, system.NeedsLinux("identifying a caller") }

// PeerOpen reports that it isn't known whether the other end of a connection is open.
func (*Conn) PeerOpen() (known, open bool) { return false, false }

// Cgroups finds no control groups.
type Cgroups struct{}

// Path returns "".
func (*Cgroups) Path(uint64) string { return "" }
