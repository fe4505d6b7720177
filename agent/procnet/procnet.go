// Package procnet lists the listening sockets and connections in the current network namespace, and
// finds the processes that own them.
package procnet

import (
	"bufio"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"strconv"
	"strings"
)

// tcpListen is the state of a listening socket in /proc/net/tcp
// (include/net/tcp_states.h, TCP_LISTEN).
const tcpListen = "0A"

// Socket is one listening TCP socket.
type Socket struct {
	Address netip.AddrPort
	Inode   string
	// Mark is its firewall mark. Only Scan reports it, and only with CAP_NET_ADMIN.
	Mark uint32
}

// readTables returns the IPv4 and IPv6 sockets that are in the given state.
func readTables(table, state string) ([]Socket, error) {
	var all []Socket
	for _, file := range []string{table, table + "6"} {
		f, err := os.Open(file) //nolint:gosec // a fixed path
		if errors.Is(err, fs.ErrNotExist) && file != table {
			continue // a host without IPv6
		}
		if err != nil {
			return nil, err
		}
		found, err := parseTable(f, state)
		_ = f.Close()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		all = append(all, found...)
	}
	return all, nil
}

// Covers reports whether a connection to the address would reach the socket. The kernel doesn't report
// which IPv6 sockets also accept IPv4, so Covers assumes that all wildcard sockets do.
func (s Socket) Covers(address netip.AddrPort) bool {
	own := s.Address.Addr().Unmap()
	if s.Address.Port() != address.Port() {
		return false
	}
	return own == address.Addr().Unmap() || own == netip.IPv6Unspecified() || own.IsUnspecified() && address.Addr().Unmap().Is4()
}

// Parse reads the table format of proc(5): fields 1, 3 and 9 are the local address in hexadecimal, the
// state and the inode. Malformed lines are skipped.
func Parse(r io.Reader) ([]Socket, error) { return parseTable(r, tcpListen) }

func parseTable(r io.Reader, state string) ([]Socket, error) {
	var all []Socket
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		if len(fields) < 10 || fields[3] != state {
			continue
		}
		address, err := parseAddress(fields[1])
		if err != nil {
			continue
		}
		all = append(all, Socket{Address: address, Inode: fields[9]})
	}
	return all, lines.Err()
}

// parseAddress reads "0100007F:1F90": the address in 32-bit words of the
// host's byte order, the port in hexadecimal.
func parseAddress(s string) (netip.AddrPort, error) {
	host, port, ok := strings.Cut(s, ":")
	raw, err := hex.DecodeString(host)
	if !ok || err != nil || len(raw) != 4 && len(raw) != 16 {
		return netip.AddrPort{}, fmt.Errorf("invalid address %q", s)
	}
	n, err := strconv.ParseUint(port, 16, 16)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("invalid port in %q", s)
	}
	for i := 0; i < len(raw); i += 4 {
		binary.NativeEndian.PutUint32(raw[i:], binary.BigEndian.Uint32(raw[i:]))
	}
	ip, _ := netip.AddrFromSlice(raw)
	return netip.AddrPortFrom(ip, uint16(n)), nil
}

// Holder is the process that owns a socket. The zero value stands for a process that the caller is not
// permitted to inspect.
type Holder struct {
	PID  int
	Name string
}

// String returns a description such as "nginx (pid 811)".
func (h Holder) String() string {
	if h.PID == 0 {
		return "another process"
	}
	return fmt.Sprintf("%s (pid %d)", h.Name, h.PID)
}

// HolderOf finds the process whose listening socket would prevent binding to address. It searches pids
// or, if pids is nil, every process except this one. That reads every file descriptor on the host,
// which can take seconds if the host is busy.
func HolderOf(address netip.AddrPort, pids []int) Holder {
	sockets, _ := Scan() // if the scan fails, the holder is unknown
	for _, l := range sockets {
		a := l.Address
		same := a.Addr().Unmap() == address.Addr().Unmap() || a.Addr().IsUnspecified() || address.Addr().IsUnspecified()
		if a.Port() == address.Port() && same {
			if h := ownerOf(l.Inode, pids); h.PID != 0 {
				return h
			}
		}
	}
	return Holder{}
}

// processes returns the PIDs of all processes except this one.
func processes() []int {
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil
	}
	var pids []int
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil && pid != os.Getpid() {
			pids = append(pids, pid)
		}
	}
	return pids
}
