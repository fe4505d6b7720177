package dial

import (
	"context"
	"net"
	"net/netip"
)

// From connects to an address from source, which must be an address of this host.
func (d *Dialer) From(ctx context.Context, source netip.Addr, to netip.AddrPort) (*net.TCPConn, error) {
	return d.dialWith(ctx, net.Dialer{LocalAddr: &net.TCPAddr{IP: source.AsSlice()}, Control: deferPort}, to.String())
}

// AsCaller connects to an application on a loopback address, which sees the connection come from caller, a remote address of the
// same family. It needs no privileges: it connects from the application's address to the caller's, and the agent's capture rules swap the
// two. The socket is bound to the loopback interface, so without those rules the connection fails and no packet leaves the
// host. See agent/capture/DESIGN.md.
func (d *Dialer) AsCaller(ctx context.Context, caller netip.Addr, app netip.AddrPort) (*net.TCPConn, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: app.Addr().AsSlice()}, Control: bindToLoopback}
	return d.dialWith(ctx, dialer, netip.AddrPortFrom(caller, app.Port()).String())
}
