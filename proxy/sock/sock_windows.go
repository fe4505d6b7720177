package sock

import (
	"errors"
	"math"
	"net/netip"
	"slices"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"

	"github.com/meshd/meshd/internal/system"
)

// Package net waits on Windows by overlapped calls. Calls that are not overlapped return at once
// after FIONBIO, so the same socket can be tried first, as on Linux.

const (
	nonBlocking = 0x8004667e // FIONBIO
	// lookPause is how many milliseconds ClosedByPeer waits for the end.
	lookPause = 5
)

var poll = windows.NewLazySystemDLL("ws2_32.dll").NewProc("WSAPoll")

func prepare(raw syscall.RawConn) {
	_ = raw.Control(func(fd uintptr) { // both fail only for a socket that is closed
		on, none := uint32(1), uint32(0)
		_ = windows.WSAIoctl(windows.Handle(fd), nonBlocking, (*byte)(unsafe.Pointer(&on)), 4, nil, 0, &none, nil, 0) //nolint:gosec // it lives for the call
	})
}

// result gives a call the error of Linux if it would block.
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

// Look copies what has arrived at a descriptor of a Conn into p, and leaves it in the socket. It returns syscall.EAGAIN if there is nothing.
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

// whenWritable tries once, and leaves the rest to package net: nothing tells when a socket has room again.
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

// ClosedByPeer reports whether the peer will send no more. It waits a moment for that: a socket
// with bytes is always readable here, so who waits for more of them would spin.
func ClosedByPeer(fd uintptr) bool {
	one := struct { // WSAPOLLFD; errors and the end are reported without being asked for
		fd              uintptr
		events, revents int16
	}{fd: fd}
	n, _, _ := poll.Call(uintptr(unsafe.Pointer(&one)), 1, lookPause) //nolint:gosec // it lives for the call
	return int32(n) == 1                                              //nolint:gosec // an int of C
}

// Exhausted reports whether connecting failed because this host has no descriptor, memory or port left.
func Exhausted(err error) bool {
	errno, _ := errors.AsType[syscall.Errno](err)
	return slices.Contains([]syscall.Errno{windows.WSAEMFILE, windows.WSAENOBUFS, windows.WSAEADDRINUSE, windows.WSAEADDRNOTAVAIL}, errno)
}

// QuickAck does nothing.
func (*Conn) QuickAck() {}

// Unanswered is 0: Windows itself gives up after five retransmissions.
func (*Conn) Unanswered() time.Duration { return 0 }

// OriginalDestination fails.
func (*Conn) OriginalDestination() (netip.AddrPort, error) {
	return netip.AddrPort{}, system.NeedsLinux("capture")
}

// Peer fails, so a listener that admits only one workload admits nobody.
func (*Conn) Peer() (Peer, error) { return Peer{}, system.NeedsLinux("identifying a caller") }

// Cgroups finds no control groups.
type Cgroups struct{}

// Path returns "".
func (*Cgroups) Path(uint64) string { return "" }
