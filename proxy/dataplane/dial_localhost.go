package dataplane

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// compileLocalhost returns the targets of an inbound's localhost routes, by link address.
func (c *compiler) compileLocalhost(in proxy.Inbound) map[netip.Addr]*appdial.App {
	if len(in.Localhost) == 0 {
		return nil
	}

	apps := map[netip.Addr]*appdial.App{}

	for _, route := range in.Localhost {
		// An ordinary connection to a loopback address already has the source that the caller's own would have.
		plain := proxy.Inbound{Local: route.Local.String(), Protocol: in.Protocol, Outside: in.Outside}
		key := appdial.KeyOf(plain, c.s.config.Limits, c.s.swappedPorts).WithFallback(ipv4Fallback(in, route))
		apps[route.Link] = c.appWithKey(plain, key, [2]string{})
	}

	return apps
}

// ipv4Fallback returns where a call to ::1 goes if nothing listens there, or "" for other routes. A client of "localhost" would try
// 127.0.0.1 by itself, but not once its proxy has accepted the connection. Its first attempt must not count as a failure either.
func ipv4Fallback(in proxy.Inbound, route proxy.LocalhostRoute) string {
	fallback := netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), route.Local.Port())
	isOwn := slices.ContainsFunc(in.Localhost, func(other proxy.LocalhostRoute) bool { return other.Local == fallback })

	if !route.Local.Addr().Is6() || !isOwn {
		return ""
	}

	return fallback.String()
}

// localhostApp returns the target for a caller that dialed a loopback address on this host, or nil for any other caller. It relies only
// on the addresses of the link's socket.
func (in *inboundRoute) localhostApp(from *appdial.Origin) *appdial.App {
	if !from.Remote.IsLoopback() {
		return nil
	}

	return in.localhost[from.Local]
}
