package dial

import (
	"context"
	"net/netip"

	"github.com/meshd/meshd/proxy/sock"
)

// From connects to an address from source, which must be an address of this host.
func (d *Dialer) From(ctx context.Context, source netip.Addr, to netip.AddrPort) (*sock.Conn, error) {
	return d.dialRoute(ctx, route{to: to, source: source})
}

// AsCaller connects to an application on a loopback address, which sees the connection come from caller, a remote address of the
// same family. It needs no privileges: it connects from the application's address to the caller's, and the agent's capture rules swap the
// two. The socket is bound to the loopback interface, so without those rules the connection fails and no packet leaves the
// host. See agent/capture/DESIGN.md.
func (d *Dialer) AsCaller(ctx context.Context, caller netip.Addr, app netip.AddrPort) (*sock.Conn, error) {
	return d.dialRoute(ctx, route{to: netip.AddrPortFrom(caller, app.Port()), source: app.Addr(), loopbackOnly: true})
}
