package dial

import (
	"errors"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// deferPort makes connect choose the source port instead of bind, which would have to reserve it for all destinations.
func deferPort(_, _ string, raw syscall.RawConn) error {
	return setOption(raw, func(fd int) error { return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1) })
}

// bindToLoopback is deferPort for a socket that may use only the loopback interface. Since Linux 5.7, that needs no capability.
func bindToLoopback(network, address string, raw syscall.RawConn) error {
	if err := deferPort(network, address, raw); err != nil {
		return err
	}
	return setOption(raw, func(fd int) error { return unix.BindToDevice(fd, "lo") })
}

// delayACK keeps connect() from sending the last packet of the handshake at once. If it fails, the application just accepts sooner.
func delayACK(fd uintptr) {
	_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_QUICKACK, 0)
}

func setOption(raw syscall.RawConn, set func(fd int) error) error {
	var failed error
	err := raw.Control(func(fd uintptr) { failed = os.NewSyscallError("setsockopt", set(int(fd))) })
	return errors.Join(err, failed)
}
