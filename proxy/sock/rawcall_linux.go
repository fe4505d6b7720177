package sock

import (
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"strconv"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// These system calls don't block on a nonblocking socket. Unlike their equivalents in package unix, they don't notify the
// scheduler, which would wake its monitor thread for each new connection.

func setOption(fd uintptr, level, option, value int) error {
	v := int32(value) //nolint:gosec // options are small

	//nolint:gosec // v outlives the call
	_, _, errno := unix.RawSyscall6(unix.SYS_SETSOCKOPT, fd, uintptr(level), uintptr(option), uintptr(unsafe.Pointer(&v)), unsafe.Sizeof(v), 0)
	if errno != 0 {
		return os.NewSyscallError("setsockopt", errno)
	}

	return nil
}

// getOption reads an option into value, which must contain no pointers. It leaves value unchanged after an error.
func getOption[T any](fd uintptr, level, option int, value *T) {
	size := uint32(unsafe.Sizeof(*value)) //nolint:gosec // options are small

	//nolint:gosec // both values outlive the call
	_, _, _ = unix.RawSyscall6(unix.SYS_GETSOCKOPT, fd, uintptr(level), uintptr(option), uintptr(unsafe.Pointer(value)), uintptr(unsafe.Pointer(&size)), 0)
}

// pollNow returns the events that are pending on a descriptor. Errors and hangups are always included.
func pollNow(fd uintptr, events int16) (pending int16, ok bool) {
	polled := unix.PollFd{Fd: int32(fd), Events: events} //nolint:gosec // a descriptor is small

	var noWait unix.Timespec

	//nolint:gosec // both values outlive the call
	_, _, errno := unix.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&polled)), 1, uintptr(unsafe.Pointer(&noWait)), 0, 0, 0)

	return polled.Revents, errno == 0
}

// rawAddress is a sockaddr_in6, or a sockaddr_in at the start of one.
type rawAddress unix.RawSockaddrInet6

func newRawAddress(address netip.AddrPort) (raw rawAddress) {
	var port [2]byte

	binary.BigEndian.PutUint16(port[:], address.Port())
	raw.Port = binary.NativeEndian.Uint16(port[:])

	ip := address.Addr().Unmap()
	if ip.Is4() {
		raw.Family, raw.ipv4().Addr = unix.AF_INET, ip.As4()
	} else {
		raw.Family, raw.Addr, raw.Scope_id = unix.AF_INET6, ip.As16(), zoneIndex(ip.Zone())
	}

	return raw
}

// zoneIndex returns the index of the interface that an IPv6 zone names, or 0.
func zoneIndex(zone string) uint32 {
	if zone == "" {
		return 0
	}

	if named, err := net.InterfaceByName(zone); err == nil {
		return uint32(named.Index) //nolint:gosec // the kernel's indexes are positive 32-bit values
	}

	index, _ := strconv.ParseUint(zone, 10, 32)

	return uint32(index)
}

func (a *rawAddress) ipv4() *unix.RawSockaddrInet4 {
	return (*unix.RawSockaddrInet4)(unsafe.Pointer(a)) //nolint:gosec // it is the smaller type
}

// pass calls bind or connect.
func (a *rawAddress) pass(number, fd uintptr) syscall.Errno {
	_, _, errno := unix.RawSyscall(number, fd, uintptr(unsafe.Pointer(a)), unsafe.Sizeof(*a)) //nolint:gosec // a outlives the call

	return errno
}

// fetch calls getsockname, getpeername or accept4. flags and the result apply only to accept4.
func (a *rawAddress) fetch(number, fd, flags uintptr) (int, syscall.Errno) {
	size := uint32(unsafe.Sizeof(*a))

	//nolint:gosec // both values outlive the call
	result, _, errno := unix.RawSyscall6(number, fd, uintptr(unsafe.Pointer(a)), uintptr(unsafe.Pointer(&size)), flags, 0, 0)

	return int(result), errno
}

// tcpAddr converts the address. Its IP refers to a, and its zone is an interface index.
func (a *rawAddress) tcpAddr() net.TCPAddr {
	var port [2]byte

	binary.NativeEndian.PutUint16(port[:], a.Port)
	address := net.TCPAddr{IP: a.Addr[:], Port: int(binary.BigEndian.Uint16(port[:]))}

	switch {
	case a.Family == unix.AF_INET:
		address.IP = a.ipv4().Addr[:]
	case a.Scope_id != 0:
		address.Zone = strconv.FormatUint(uint64(a.Scope_id), 10)
	}

	return address
}
