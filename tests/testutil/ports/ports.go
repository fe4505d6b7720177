// Package ports finds TCP ports on loopback for programs that a test can't hand a listener.
package ports

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"syscall"
	"testing"
)

// The range lies below the kernel's ephemeral ports, which start at 32768.
// Otherwise any outgoing connection, or a listener on port 0, could take a port before its user binds it.
const (
	first = 12000
	last  = 32000
)

// Find returns a loopback address whose port is free for TCP and UDP. Until the process exits,
// Find doesn't return that port again, here or in any other process of this network namespace.
func Find() (netip.AddrPort, error) {
	var err error
	for range 1000 {
		address := netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), uint16(first+rand.IntN(last-first)))
		// Reserve first: probing a port that another test holds could make its bind fail.
		if err = reserve(address.Port()); err != nil {
			continue
		}
		if err = probe(address); err == nil {
			return address, nil
		}
	}
	return netip.AddrPort{}, fmt.Errorf("find a free port on loopback: %w", err)
}

// reserve claims a port by binding an abstract Unix socket that is named after it. Like ports,
// these names belong to the network namespace, and the kernel frees them when the process exits.
func reserve(port uint16) error {
	fd, err := syscall.Socket(syscall.AF_UNIX, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	if err := syscall.Bind(fd, &syscall.SockaddrUnix{Name: fmt.Sprint("@meshd-test-port-", port)}); err != nil {
		return errors.Join(err, syscall.Close(fd))
	}
	return nil
}

func probe(address netip.AddrPort) error {
	// A child that forks now would keep copies of these sockets bound until it execs.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()

	return errors.Join(tryBind(syscall.SOCK_STREAM, address), tryBind(syscall.SOCK_DGRAM, address))
}

// tryBind binds a socket and closes it. The socket can briefly outlive that, because the Go runtime forks once without
// ForkLock to detect pidfd support. So it doesn't listen, which lets the port's user bind next to it.
func tryBind(socketType int, address netip.AddrPort) error {
	fd, err := syscall.Socket(syscall.AF_INET, socketType|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}

	if socketType == syscall.SOCK_STREAM {
		err = syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	}

	if err == nil {
		err = syscall.Bind(fd, &syscall.SockaddrInet4{Addr: address.Addr().As4(), Port: int(address.Port())})
	}

	return errors.Join(err, syscall.Close(fd))
}

// Address is [Find] for tests. It returns "127.0.0.1:PORT".
func Address(tb testing.TB) string {
	tb.Helper()
	return fmt.Sprint("127.0.0.1:", Free(tb))
}

// Free is [Find] for tests. It returns only the port.
func Free(tb testing.TB) uint16 {
	tb.Helper()
	address, err := Find()
	if err != nil {
		tb.Fatal(err)
	}
	return address.Port()
}
