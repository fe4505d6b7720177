package simnet

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

// Linux's defaults.
const (
	firstEphemeralPort = 32768
	ephemeralPorts     = 28232
	synAttempts        = 7
)

var errDropped = errors.New("the SYN was dropped")

// Host is a machine with one IP address. Its loopback ports and its external ports are the same.
type Host struct {
	network *Network
	ip      netip.Addr

	off       bool
	lastPort  uint16
	listeners map[string]*Listener // by port number, or by the path of a Unix socket
}

// IP returns the host's address.
func (h *Host) IP() string { return h.ip.String() }

// Listen opens a TCP port.
func (h *Host) Listen(port uint16) (*Listener, error) {
	return h.listen(portKey(port), h.tcpAddress(port))
}

// ListenUnix opens a Unix socket, without creating a file.
func (h *Host) ListenUnix(path string) (*Listener, error) {
	return h.listen(path, &net.UnixAddr{Net: "unix", Name: path})
}

func (h *Host) listen(key string, address net.Addr) (*Listener, error) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()

	if h.listeners[key] != nil {
		return nil, socketError("listen", address, syscall.EADDRINUSE)
	}

	h.listeners[key] = newListener(h, key, address)

	return h.listeners[key], nil
}

// DialContext is like the method of net.Dialer, for a Unix socket or an IP:PORT.
func (h *Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if network == "unix" {
		return h.connect(h.ip, address, &net.UnixAddr{Net: network, Name: address})
	}

	target, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}

	ip := target.Addr()
	if ip.IsLoopback() {
		ip = h.ip
	}

	remote := net.TCPAddrFromAddrPort(target)
	wait := h.roundTrip(ip)

	for attempt := range synAttempts {
		if !retry.Sleep(ctx, wait) {
			return nil, &net.OpError{Op: "dial", Net: network, Addr: remote, Err: ctx.Err()}
		}

		c, err := h.connect(ip, portKey(target.Port()), remote)
		if !errors.Is(err, errDropped) {
			return c, err
		}

		wait = time.Second << attempt
	}

	return nil, socketError("dial", remote, syscall.ETIMEDOUT)
}

func (h *Host) roundTrip(ip netip.Addr) time.Duration {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()

	return 2 * h.network.delay(h, h.network.hosts[ip])
}

// connect makes one attempt to reach a listener.
func (h *Host) connect(ip netip.Addr, key string, remote net.Addr) (net.Conn, error) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()

	if h.off {
		return nil, socketError("dial", remote, syscall.ENETDOWN)
	}

	target := h.network.hosts[ip]
	if !h.network.reachable(h, target) {
		return nil, errDropped
	}

	listener := target.listeners[key]
	if listener == nil {
		return nil, socketError("dial", remote, syscall.ECONNREFUSED)
	}

	h.lastPort = (h.lastPort + 1) % ephemeralPorts

	local := h.tcpAddress(firstEphemeralPort + h.lastPort)
	if remote.Network() == "unix" {
		local = &net.UnixAddr{Net: "unix", Name: "@"}
	}

	return listener.enqueue(h, local), nil
}

// PowerOff makes the host silent, and fails its own ends of all connections, so that a process that is stopped afterward can't say
// goodbye. The remote ends time out, or are reset after PowerOn.
func (h *Host) PowerOff() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()

	h.off = true

	for c := range h.network.conns {
		if c.host == h {
			c.abort(syscall.ENETDOWN)
		}
	}

	h.network.routesChanged()
}

// PowerOn undoes PowerOff.
func (h *Host) PowerOn() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()

	h.off = false
	h.network.routesChanged()
}

func (h *Host) tcpAddress(port uint16) net.Addr {
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(h.ip, port))
}

func portKey(port uint16) string { return strconv.Itoa(int(port)) }

// socketError wraps an error as package net does.
func socketError(op string, address net.Addr, err error) error {
	call := op
	if op == "dial" {
		call = "connect"
	}

	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		err = os.NewSyscallError(call, errno)
	}

	return &net.OpError{Op: op, Net: address.Network(), Addr: address, Err: err}
}
