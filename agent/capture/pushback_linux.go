package capture

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// sendPushBack sends an empty datagram from the dialed address to the dialed port on loopback, in the calling thread's network.
// The rules have recorded and dropped it when the call returns. Setting such a priority requires a capability.
func sendPushBack(dialed netip.AddrPort, priority int) error {
	name := pushBackSet(dialed.Addr())
	if !hasSet(tableName, name) && !hasSet(tableName+standbySuffix, name) {
		return nil // an application might receive the datagram
	}

	family, level, transparent := unix.AF_INET, unix.SOL_IP, unix.IP_TRANSPARENT
	if dialed.Addr().Is6() {
		family, level, transparent = unix.AF_INET6, unix.SOL_IPV6, unix.IPV6_TRANSPARENT
	}

	fd, err := unix.Socket(family, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("open a UDP socket: %w", err)
	}
	defer unix.Close(fd) //nolint:errcheck // nothing is buffered

	err = errors.Join(
		unix.SetsockoptInt(fd, level, transparent, 1),
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_PRIORITY, priority),
		unix.Bind(fd, socketAddress(dialed.Addr(), 0)),
	)
	if err != nil {
		return fmt.Errorf("set up a UDP socket at %s: %w", dialed.Addr(), err)
	}

	err = unix.Sendto(fd, nil, 0, socketAddress(loopback(dialed.Addr()), dialed.Port()))
	if err != nil && !errors.Is(err, unix.EPERM) { // EPERM reports the drop
		return fmt.Errorf("send a datagram to the capture rules: %w", err)
	}

	return nil
}

func socketAddress(address netip.Addr, port uint16) unix.Sockaddr {
	if address.Is4() {
		return &unix.SockaddrInet4{Addr: address.As4(), Port: int(port)}
	}

	return &unix.SockaddrInet6{Addr: address.As16(), Port: int(port)}
}

// hasSet reports whether a table of the inet family has a set, in the calling thread's network.
func hasSet(table, name string) bool {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETSET, 0)
	request.AddData(&nl.Nfgenmsg{NfgenFamily: unix.NFPROTO_INET})
	request.AddData(nl.NewRtAttr(tableAttribute, nl.ZeroTerminated(table)))
	request.AddData(nl.NewRtAttr(unix.NFTA_SET_NAME, nl.ZeroTerminated(name)))

	_, err := request.Execute(unix.NETLINK_NETFILTER, 0)

	return err == nil
}
