package floating

import (
	"context"
	"os"

	"golang.org/x/sys/unix"
)

// followEvents calls read once it has subscribed to address changes, and after each one. It returns when ctx is done, or when read or
// the subscription fails. It needs no privileges.
func followEvents(ctx context.Context, read func() bool) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE)
	if err != nil {
		return
	}

	err = unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR})

	events := os.NewFile(uintptr(fd), "address events")
	closeEvents := func() { _ = events.Close() }

	defer closeEvents()
	defer context.AfterFunc(ctx, closeEvents)()

	var header [unix.SizeofNlMsghdr]byte // the kernel discards the rest of the message

	for err == nil && read() {
		_, err = events.Read(header[:])
	}
}
