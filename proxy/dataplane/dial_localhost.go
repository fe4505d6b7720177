package dataplane

import (
	"net/netip"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// compileLocalhost returns the targets of an inbound's localhost routes, by link address.
func (s *snapshot) compileLocalhost(before *snapshot, d *appdial.Dialer, in proxy.Inbound) map[netip.Addr]*appdial.App {
	if len(in.Localhost) == 0 {
		return nil
	}

	apps := map[netip.Addr]*appdial.App{}

	for _, route := range in.Localhost {
		// An ordinary connection to a loopback address already has the source that the caller's own would have.
		plain := proxy.Inbound{Local: route.Local.String(), Protocol: in.Protocol, Outside: in.Outside}
		apps[route.Link] = s.compileApp(before, d, plain, [2]string{})
	}

	return apps
}

// localhostApp returns the target for a caller that dialed a loopback address on this host, or nil for any other caller. It relies only
// on the addresses of the link's socket.
func (in *inboundRoute) localhostApp(from appdial.Origin) *appdial.App {
	if !from.Remote.IsLoopback() {
		return nil
	}

	return in.localhost[from.Local]
}
