// Package dial opens TCP connections to IP addresses and to external hosts, whose names it resolves and caches.
package dial

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// firstTry is the timeout of the first connection attempt. The kernel retransmits a lost SYN after 1 s (RFC 6298, section 2.1),
	// which is the whole connect timeout, so without a second attempt one lost packet would fail the connection.
	firstTry = 300 * time.Millisecond
	// longestTry limits each later attempt. A new one resets the kernel's backoff, which would otherwise outlast an outage.
	longestTry = 4 * time.Second
	// starvedTries is how many attempts may follow the timeout if this process gets no CPU time.
	starvedTries = 2
	// HostTimeout bounds a connection to a host that is given by name, the lookup included.
	HostTimeout = 3 * time.Second
	// hostStagger is how long to wait for one address of a host before trying the next in parallel (RFC 8305, section 5, recommends
	// 250 ms).
	hostStagger = 250 * time.Millisecond
)

// Dialer opens connections. Set its fields before you use it. Its methods are safe for concurrent use.
type Dialer struct {
	// Log is required.
	Log *slog.Logger
	// Timeout is for a connection to one IP address; required.
	Timeout time.Duration
	// Lookup returns the addresses of a host. If nil, the system resolver is used.
	Lookup func(ctx context.Context, host string) ([]netip.Addr, error)
	// Unchecked disables the address filter in Addresses, for a caller that does its own checks.
	Unchecked bool

	ports sourcePorts
	tasks sync.WaitGroup
	mu    sync.Mutex
	hosts map[string]*host
}

// Wait waits for the goroutines that the Dialer started. It cancels slow lookups.
func (d *Dialer) Wait() {
	defer time.AfterFunc(lookupWait, d.cancelLookups).Stop()
	d.tasks.Wait()
}

// SplitHost splits host:port, and reports whether the host is a name rather than an IP address.
func SplitHost(address string) (host, port string, named bool) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return "", "", false
	}
	_, err = netip.ParseAddr(host)
	return host, port, err != nil
}

// TCP connects to host:port. If the host is a name, it tries all of the addresses with staggered starts, and returns the first
// connection that succeeds.
func (d *Dialer) TCP(ctx context.Context, address string) (*sock.Conn, error) {
	if host, port, named := SplitHost(address); named {
		return d.dialHost(ctx, host, port)
	}
	return d.dialIP(ctx, address)
}

func (d *Dialer) dialIP(ctx context.Context, address string) (*sock.Conn, error) {
	to, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", address, err)
	}

	r := route{to: to}
	if sources, ok := avoidsLocalhost(ctx, to.Addr()); ok {
		r.source = RemoteSource(to.Addr(), sources)
	}

	conn, err := d.dialRoute(ctx, r)
	if err == nil || to.Addr() != netip.IPv6Unspecified() || r.source.IsValid() {
		return conn, err
	}

	// As in package net, this address also means IPv4, because a host may have no IPv6 loopback address.
	if conn, failed := d.dialRoute(ctx, route{to: netip.AddrPortFrom(netip.IPv4Unspecified(), to.Port())}); failed == nil {
		return conn, nil
	}

	return nil, err
}

// route describes the two ends of a connection.
type route struct {
	to           netip.AddrPort
	source       netip.Addr // zero leaves the choice to the kernel
	loopbackOnly bool       // the socket may use only the loopback interface
}

func (d *Dialer) dialRoute(ctx context.Context, r route) (*sock.Conn, error) {
	return d.try(ctx, func(timeout time.Duration) (*sock.Conn, error) {
		return d.ports.dial(ctx, r, time.Now().Add(timeout))
	})
}

// In connects to an address in another network namespace.
func (d *Dialer) In(ctx context.Context, network *Network, to netip.AddrPort) (*sock.Conn, error) {
	return d.try(ctx, func(timeout time.Duration) (*sock.Conn, error) {
		return network.TCP(ctx, to, timeout)
	})
}

// try spreads the Dialer's timeout over several attempts. An attempt that ran while this process got no CPU time doesn't count, so
// the deadline of ctx should leave room for more.
func (d *Dialer) try(ctx context.Context, attempt func(timeout time.Duration) (*sock.Conn, error)) (conn *sock.Conn, err error) {
	timeout, rest := d.Timeout, time.Duration(0)
	if timeout > 2*firstTry {
		timeout, rest = firstTry, timeout-firstTry
	}
	for extra := 0; extra <= starvedTries; {
		began := time.Now()
		conn, err = attempt(timeout)
		took := time.Since(began)
		if err == nil || took < timeout || ctx.Err() != nil {
			break
		}
		// An attempt that returns late wasn't waiting all that time, and the peer may have responded.
		starved := took > timeout+firstTry/2
		if rest > 0 {
			timeout = min(rest, longestTry)
			rest -= timeout

			continue
		}

		if !starved {
			break
		}

		extra++
	}
	return conn, err
}

func (d *Dialer) dialHost(ctx context.Context, host, port string) (*sock.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, HostTimeout)
	defer cancel()
	addresses, err := d.Addresses(ctx, host)
	if err != nil {
		return nil, err
	}
	return d.First(ctx, host, port, addresses)
}

// First dials the given addresses of a host, and returns the first connection that succeeds.
func (d *Dialer) First(ctx context.Context, host, port string, addresses []netip.Addr) (*sock.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, HostTimeout)
	defer cancel()
	type result struct {
		conn *sock.Conn
		err  error
	}
	results := make(chan result, len(addresses))
	started := 0
	start := func() {
		if started == len(addresses) {
			return
		}
		address := net.JoinHostPort(addresses[started].String(), port)
		started++
		d.tasks.Go(func() {
			conn, err := d.dialIP(ctx, address)
			results <- result{conn, err}
		})
	}
	start()
	stagger := time.NewTicker(hostStagger)
	defer stagger.Stop()
	var failed []error
	for len(failed) < len(addresses) {
		select {
		case r := <-results:
			if r.err == nil {
				late := started - len(failed) - 1
				d.tasks.Go(func() {
					for range late {
						if r := <-results; r.conn != nil {
							_ = r.conn.Close()
						}
					}
				})
				return r.conn, nil
			}
			failed = append(failed, r.err)
			start()
			stagger.Reset(hostStagger)
		case <-stagger.C:
			start()
		}
	}
	return nil, fmt.Errorf("connect to %s: %w", host, errors.Join(failed...))
}

// KeepAlive returns the keepalive settings of a proxy's connections. Frequent probes keep firewall state alive, and reveal a silent or
// rebooted host. The count is the most that Linux allows, so that an outage doesn't make the kernel close an idle connection.
func KeepAlive() net.KeepAliveConfig {
	return net.KeepAliveConfig{Enable: true, Idle: 10 * time.Second, Interval: 5 * time.Second, Count: 127}
}
