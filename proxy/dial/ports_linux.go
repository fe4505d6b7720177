package dial

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// timeWait is how long Linux keeps the port of a connection that this host closed first.
	timeWait = time.Minute
	// timeWaitReused is the same where net.ipv4.tcp_tw_reuse applies.
	timeWaitReused = time.Second
	// quietDials is the number of connections to a destination below which the kernel's settings aren't worth reading.
	quietDials = 4
	// recycleTries is how many ports a connection tries before it leaves the choice to the kernel.
	recycleTries = 16
)

// sourcePorts keeps short connections from using up the host's ephemeral ports. A proxy opens the connections of all of a service's
// callers from one address, and each leaves its port in TIME_WAIT, so about 470 per second would exhaust the default range.
//
// A destination may take a quarter of the range per TIME_WAIT period. Beyond that, its connections bind to the top eighth of the range,
// in rotation. Linux lets an explicitly bound socket replace a TIME_WAIT entry whenever TCP timestamps make that safe (RFC 6191),
// regardless of tcp_tw_reuse. The zero value is ready to use.
type sourcePorts struct {
	mu           sync.Mutex
	destinations map[netip.AddrPort]portUse
	swept        time.Time
	settings     portSettings
	settingsRead time.Time
}

// portUse counts the connections to one destination in the current TIME_WAIT period.
type portUse struct {
	since time.Time
	dials int
	next  int // position in portSettings.recycled
}

// dial makes one connection attempt.
func (p *sourcePorts) dial(ctx context.Context, r route, deadline time.Time) (*sock.Conn, error) {
	if p.countDial(r.to, time.Now()) {
		for range recycleTries {
			conn, err := connect(ctx, r, p.nextRecycled(r.to), deadline)
			if !errors.Is(err, unix.EADDRINUSE) && !errors.Is(err, unix.EADDRNOTAVAIL) && !errors.Is(err, unix.EACCES) {
				return conn, err
			}
		}
	}

	conn, err := connect(ctx, r, 0, deadline)
	if errors.Is(err, unix.EADDRNOTAVAIL) && hasSourceAddress(r.to) {
		return nil, fmt.Errorf("%w: %w", ErrNoPorts, err)
	}

	return conn, err
}

// countDial counts a connection, and reports whether its destination has used up its share of the ports.
func (p *sourcePorts) countDial(to netip.AddrPort, now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if now.Sub(p.swept) >= timeWait {
		p.destinations, p.swept = map[netip.AddrPort]portUse{}, now
	}

	use := p.destinations[to]
	if use.dials >= quietDials && now.Sub(p.settingsRead) >= time.Second {
		p.settings, p.settingsRead = readPortSettings(), now
	}

	if p.settings.reusesTimeWait(to.Addr()) && now.Sub(use.since) >= timeWaitReused {
		use.since, use.dials = now, 0
	}

	use.dials++
	p.destinations[to] = use

	return use.dials > p.settings.ports/4 && len(p.settings.recycled) > 0
}

// nextRecycled returns the next source port to try for a destination. 0 leaves the choice to the kernel.
func (p *sourcePorts) nextRecycled(to netip.AddrPort) uint16 {
	p.mu.Lock()
	defer p.mu.Unlock()

	ports := p.settings.recycled
	if len(ports) == 0 {
		return 0
	}

	use := p.destinations[to]
	use.next = (use.next + 1) % len(ports)
	p.destinations[to] = use

	if ports[use.next] == to.Port() { // the socket might connect to itself
		return 0
	}

	return ports[use.next]
}

// hasSourceAddress reports whether this host has an address from which to reach a destination. For IPv6, Linux reports a missing
// address with the same error as a missing port. Connecting a UDP socket sends nothing.
func hasSourceAddress(to netip.AddrPort) bool {
	if to.Addr().Unmap().Is4() {
		return true
	}

	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(to))
	if err != nil {
		return false
	}

	_ = conn.Close()
	return true
}
