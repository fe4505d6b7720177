package catalog

import "net/netip"

// Advertises reports whether other proxies reach the instance at an IP address. An adopted address is then fixed. Any other one may
// float between the hosts of the service.
func (i Instance) Advertises(ip netip.Addr) bool {
	advertised, err := netip.ParseAddrPort(i.MeshAddress)

	return err == nil && advertised.Addr() == ip
}
