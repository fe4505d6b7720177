package sock

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"golang.org/x/sys/unix"
)

// OriginalDestination returns the address that the client originally connected to, before netfilter redirected it. It remembers
// the result, because the kernel forgets it a minute after the client has closed, even if its data is still waiting.
func (c *Conn) OriginalDestination() (to netip.AddrPort, err error) {
	if known := c.original.Load(); known != nil {
		return *known, nil
	}

	local, _ := c.LocalAddr().(*net.TCPAddr)
	failed := c.raw.Control(func(fd uintptr) {
		// Package unix has no getsockopt for a socket address. These two option types are large enough to hold one at their start.
		if local != nil && local.IP.To4() != nil {
			var v *unix.IPv6Mreq
			if v, err = unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, unix.SO_ORIGINAL_DST); err == nil {
				to = netip.AddrPortFrom(netip.AddrFrom4([4]byte(v.Multiaddr[4:])), binary.BigEndian.Uint16(v.Multiaddr[2:]))
			}
			return
		}
		var v *unix.IPv6MTUInfo
		if v, err = unix.GetsockoptIPv6MTUInfo(int(fd), unix.SOL_IPV6, unix.SO_ORIGINAL_DST); err == nil {
			to = netip.AddrPortFrom(netip.AddrFrom16(v.Addr.Addr), binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, v.Addr.Port)))
		}
	})
	if err = errors.Join(failed, err); err != nil {
		return to, fmt.Errorf("get the original destination: %w", err)
	}
	c.original.Store(new(to))
	return to, nil
}
