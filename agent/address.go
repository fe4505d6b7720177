package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
)

var (
	// errAdvertise is wrapped when the setting names an interface that doesn't exist.
	errAdvertise = errors.New("advertise: no such address on this host")
	// errNoAddress is wrapped when no address fits now, but a later one may.
	errNoAddress = errors.New("advertise: this host has no usable address")
)

const (
	// addressInterval is how often the agent checks the host's addresses while they are changing.
	addressInterval = 2 * time.Second
	// addressIdleInterval is how often it checks them even though the kernel has reported no change.
	addressIdleInterval = time.Minute
)

// network is the state of this host's interfaces and routes.
type network struct {
	interfaces []networkInterface
	// source returns the address from which this host reaches the servers, the zero Addr
	// if there is no route to them.
	source func() netip.Addr
}

type networkInterface struct {
	name      string
	up        bool
	addresses []netip.Prefix
}

// readNetwork reads the interfaces from the kernel, skipping any that disappear while it runs.
func readNetwork(ctx context.Context, servers []string) (network, error) {
	n := network{source: func() netip.Addr { return sourceTo(ctx, servers) }}
	all, err := net.Interfaces()
	if err != nil {
		return n, fmt.Errorf("list network interfaces: %w", err)
	}
	for _, i := range all {
		one := networkInterface{name: i.Name, up: i.Flags&net.FlagUp != 0 && i.Flags&net.FlagRunning != 0}
		addresses, err := i.Addrs()
		if err != nil {
			continue
		}
		for _, a := range addresses {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil {
				one.addresses = append(one.addresses, netip.PrefixFrom(prefix.Addr().Unmap(), prefix.Bits()))
			}
		}
		n.interfaces = append(n.interfaces, one)
	}
	return n, nil
}

// addressFingerprint returns a string that changes whenever the host's interfaces or addresses do. It is
// cheap even with many interfaces, as on a container host.
func addressFingerprint() (string, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return "", fmt.Errorf("list network interfaces: %w", err)
	}
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		return "", fmt.Errorf("list interface addresses: %w", err)
	}
	return fmt.Sprint(interfaces, addresses), nil
}

// sourceTo returns the address from which the kernel would send to the first server that
// it has a route to. Connecting a UDP socket sends nothing.
func sourceTo(ctx context.Context, servers []string) netip.Addr {
	var d net.Dialer
	for _, server := range servers {
		conn, err := d.DialContext(ctx, "udp", server)
		if err != nil {
			continue
		}
		local, err := netip.ParseAddrPort(conn.LocalAddr().String())
		_ = conn.Close()
		if err == nil {
			return local.Addr().Unmap()
		}
	}
	return netip.Addr{}
}

// address returns the address at which other hosts reach this one. It keeps current,
// which may be zero, unless another is better. settled is false for a guess, made because
// there is no route to a server.
func (n network) address(setting string, current netip.Addr) (ip netip.Addr, settled bool, err error) {
	if ip, err := netip.ParseAddr(setting); err == nil {
		return ip, true, nil
	}
	if prefix, err := netip.ParsePrefix(setting); err == nil {
		ip, err = n.pick(setting, current, func(_ networkInterface, ip netip.Addr) bool { return prefix.Contains(ip) })
		return ip, true, err
	}
	if setting != "" {
		if !slices.ContainsFunc(n.interfaces, func(i networkInterface) bool { return i.name == setting }) {
			return netip.Addr{}, false, fmt.Errorf("%w: %q is not an IP address, a CIDR range or an interface name", errAdvertise, setting)
		}
		ip, err = n.pick(setting, current, func(i networkInterface, ip netip.Addr) bool { return i.name == setting && !ip.IsLinkLocalUnicast() })
		return ip, true, err
	}
	source := n.source()
	if !source.IsValid() {
		ip, err = n.pick("default", current, func(_ networkInterface, ip netip.Addr) bool { return ip.IsGlobalUnicast() })
		return ip, false, err
	}
	// Don't switch to a newer address on the same interface: IPv6 adds one every day.
	if i := n.interfaceOf(current); i != nil && i.up && i == n.interfaceOf(source) {
		return current, true, nil
	}
	return source, true, nil
}

func (n network) interfaceOf(ip netip.Addr) *networkInterface {
	for i := range n.interfaces {
		if slices.ContainsFunc(n.interfaces[i].addresses, func(p netip.Prefix) bool { return p.Addr() == ip }) {
			return &n.interfaces[i]
		}
	}
	return nil
}

// pick returns an address accepted by fits. It prefers interfaces that are up, then current, then IPv4.
func (n network) pick(setting string, current netip.Addr, fits func(networkInterface, netip.Addr) bool) (netip.Addr, error) {
	best, rank := netip.Addr{}, 0
	for _, i := range n.interfaces {
		for _, p := range i.addresses {
			ip, value := p.Addr(), 1
			if !fits(i, ip) {
				continue
			}
			if ip.Is4() {
				value++
			}
			if ip == current {
				value += 2
			}
			if i.up {
				value += 4
			}
			if value > rank {
				best, rank = ip, value
			}
		}
	}
	if rank == 0 {
		return best, fmt.Errorf("%w: nothing matches %q", errNoAddress, setting)
	}
	return best, nil
}

// awaitAddress returns the address at which other hosts reach this one. It waits until a suitable
// address exists, because the network may not be up yet.
func awaitAddress(ctx context.Context, log *slog.Logger, setting string, read func() (network, error)) (netip.Addr, error) {
	for logged := false; ; logged = true {
		n, err := read()
		if err != nil {
			return netip.Addr{}, err
		}
		ip, _, err := n.address(setting, netip.Addr{})
		if !errors.Is(err, errNoAddress) {
			return ip, err
		}
		if !logged {
			log.WarnContext(ctx, "waiting for an address that other hosts can reach; check the advertise setting", slog.Any("error", err))
		}
		if !retry.Sleep(ctx, addressInterval) {
			return netip.Addr{}, context.Cause(ctx)
		}
	}
}

// setAddress sets the advertised address of the mesh port and reports whether it changed.
func (h *host) setAddress(ip netip.Addr) (changed bool) {
	address := net.JoinHostPort(ip.String(), strconv.Itoa(int(cmp.Or(h.cfg.AdvertisePort, h.cfg.Proxy.MeshPort))))
	h.mu.Lock()
	defer h.mu.Unlock()
	changed = h.address != address
	h.address = address
	return changed
}

// meshAddress returns the advertised address of the mesh port.
func (h *host) meshAddress() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.address
}

// watchAddress keeps the host's advertised address current until ctx is done.
func (h *host) watchAddress(ctx context.Context) error {
	kernel := procnet.AddressChanges()
	defer kernel.Close()
	return changes.PollWhile(addressInterval, addressIdleInterval, h.updateAddress(), kernel.Next)(ctx)
}

// updateAddress returns a function that notifies the servers when the host's address changes. If there
// is no suitable address, the previous one stays in use, and the function reports that it must be retried.
func (h *host) updateAddress() func(context.Context) (again bool) {
	settledAt := "" // the fingerprint for which the address is settled
	return func(ctx context.Context) bool {
		now, err := addressFingerprint()
		if err != nil || now == settledAt {
			return err != nil
		}
		n, err := readNetwork(ctx, h.identity.Servers())
		if err != nil {
			return true
		}
		before := h.meshAddress()
		current, err := netip.ParseAddrPort(before)
		if err != nil {
			return true
		}
		ip, settled, err := n.address(h.cfg.Advertise, current.Addr())
		if err != nil || !settled || ctx.Err() != nil {
			return true
		}
		settledAt = now
		if h.setAddress(ip) {
			h.log.InfoContext(ctx, "host address changed", slog.String("address", h.meshAddress()), slog.String("before", before))
			h.reregister.Announce()
			h.view.Reconnect() // the address is sent in a stream's first message
		}
		return false
	}
}
