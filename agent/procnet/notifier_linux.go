package procnet

import (
	"os"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
)

// tcpDestroyGroups selects SKNLGRP_INET_TCP_DESTROY (1) and SKNLGRP_INET6_TCP_DESTROY (3) from include/uapi/linux/sock_diag.h.
const tcpDestroyGroups = 1<<0 | 1<<2

// Notifier reports that something has changed in the network namespace, so that its caller can stop polling until then. It is
// not safe for concurrent use.
//
// A subscription ends at its first message. The kernel builds a message for every event while any subscriber exists, which would
// slow down a host that closes thousands of connections per second.
type Notifier struct {
	protocol int
	groups   uint32
	// provoke causes an event. If it is set, the Notifier doesn't rely on the kernel until one has arrived, because old kernels and
	// sandboxes may accept a subscription and then send nothing.
	provoke  func()
	verified atomic.Bool

	socket *os.File
	fired  chan struct{} // closed when the subscription has ended; nil before the first one
}

// ClosedSockets returns a Notifier for the closing of any TCP socket, including a listening one.
func ClosedSockets() *Notifier {
	return &Notifier{protocol: unix.NETLINK_INET_DIAG, groups: tcpDestroyGroups, provoke: func() {
		if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0); err == nil {
			_ = unix.Close(fd)
		}
	}}
}

// AddressChanges returns a Notifier for changes to network interfaces and their addresses.
func AddressChanges() *Notifier {
	return &Notifier{protocol: unix.NETLINK_ROUTE, groups: unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR}
}

// Next returns a channel that is closed at the next event. Call it before reading the state. If the kernel can't report events,
// the channel is already closed, so the caller keeps polling.
func (n *Notifier) Next() <-chan struct{} {
	if !n.subscribed() && n.subscribe() != nil || n.provoke != nil && !n.verified.Load() {
		return closedChannel()
	}
	return n.fired
}

func (n *Notifier) subscribed() bool {
	select {
	case <-n.fired:
		return false
	default:
		return n.fired != nil
	}
}

func (n *Notifier) subscribe() error {
	socket, err := netlink.OpenFile(n.protocol, n.groups)
	if err != nil {
		return err
	}
	fired := make(chan struct{})
	n.socket, n.fired = socket, fired
	go func() {
		defer close(fired)
		// The content doesn't matter. An error, such as a buffer overflow, also counts as an event.
		if _, err := socket.Read(make([]byte, unix.SizeofNlMsghdr)); err == nil {
			n.verified.Store(true)
		}
		_ = socket.Close()
	}()
	if n.provoke != nil && !n.verified.Load() {
		n.provoke()
	}
	return nil
}

// Close ends the current subscription, if there is one.
func (n *Notifier) Close() {
	if n.fired != nil {
		_ = n.socket.Close() // it fails if an event has arrived
		<-n.fired
	}
}
