package floating

import (
	"context"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
)

// followEvents calls read once it has subscribed to address changes, and after each one. It returns when ctx is done, or when read or
// the subscription fails. It needs no privileges.
func followEvents(ctx context.Context, read func() bool) {
	events, err := netlink.OpenFile(unix.NETLINK_ROUTE, unix.RTMGRP_IPV4_IFADDR|unix.RTMGRP_IPV6_IFADDR)
	if err != nil {
		return
	}

	closeEvents := func() { _ = events.Close() }

	defer closeEvents()
	defer context.AfterFunc(ctx, closeEvents)()

	var header [unix.SizeofNlMsghdr]byte // the kernel discards the rest of the message

	for err == nil && read() {
		_, err = events.Read(header[:])
	}
}
