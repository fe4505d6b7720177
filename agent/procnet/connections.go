package procnet

import (
	"bufio"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
)

// These are states in /proc/net/tcp, like tcpListen.
const (
	tcpEstablished = "01"
	tcpSynSent     = "02"
	tcpFinWait1    = "04"
	tcpFinWait2    = "05"
	tcpCloseWait   = "08"
	tcpLastAck     = "09"
)

// Connection is one end of an open TCP connection.
type Connection struct {
	Local, Remote netip.AddrPort
	User          uint32
	Inode         string
}

// Connections returns the open TCP connections in the calling thread's network.
func Connections() (all []Connection, err error) {
	return ConnectionsOf("/proc/thread-self")
}

// ConnectionsOf is like Connections, for the network of the process with the given directory in /proc.
func ConnectionsOf(process string) ([]Connection, error) {
	return connectionsIn(process, tcpEstablished)
}

// UnfinishedConnections is like Connections, but includes the ones that are connecting or half-closed.
func UnfinishedConnections() ([]Connection, error) {
	return connectionsIn("/proc/thread-self", tcpEstablished, tcpSynSent, tcpFinWait1, tcpFinWait2, tcpCloseWait, tcpLastAck)
}

func connectionsIn(process string, states ...string) (all []Connection, err error) {
	for _, file := range []string{process + "/net/tcp", process + "/net/tcp6"} {
		f, err := os.Open(file) //nolint:gosec // a table in /proc
		if errors.Is(err, fs.ErrNotExist) {
			continue // a host without IPv6
		}
		if err != nil {
			return nil, fmt.Errorf("list connections: %w", err)
		}
		lines := bufio.NewScanner(f)
		for lines.Scan() {
			if c, ok := parseConnection(strings.Fields(lines.Text()), states); ok {
				all = append(all, c)
			}
		}
		if err := errors.Join(lines.Err(), f.Close()); err != nil {
			return nil, fmt.Errorf("list connections: %w", err)
		}
	}
	return all, nil
}

func parseConnection(fields, states []string) (Connection, bool) {
	if len(fields) < 10 || !slices.Contains(states, fields[3]) {
		return Connection{}, false
	}
	address := func(text string) netip.AddrPort {
		a, _ := parseAddress(text)
		return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
	}
	user, err := strconv.ParseUint(fields[7], 10, 32)
	c := Connection{Local: address(fields[1]), Remote: address(fields[2]), User: uint32(user), Inode: fields[9]}
	return c, err == nil && c.Local.IsValid() && c.Remote.IsValid()
}

// Holders returns an owning process for each socket on the host, by inode. It reads every file descriptor.
func Holders() map[string]Holder { return holders(append(processes(), os.Getpid())) }

func holders(pids []int) map[string]Holder {
	all := map[string]Holder{}
	for _, pid := range pids {
		holder := Holder{PID: pid, Name: read(pid, "comm")}
		fds, _ := os.ReadDir(Path(pid, "fd")) // the process exited, or belongs to another user
		for _, fd := range fds {
			target, _ := os.Readlink(Path(pid, "fd/"+fd.Name()))
			if inode, ok := strings.CutPrefix(target, "socket:["); ok {
				all[strings.TrimSuffix(inode, "]")] = holder
			}
		}
	}
	return all
}

// RootPorts returns the listening ports of processes that run as root and have one of the given names.
func RootPorts(names ...string) (ports []uint16, err error) {
	held := holders(slices.DeleteFunc(processes(), func(pid int) bool {
		return !runsAs(pid, 0) || !slices.Contains(names, read(pid, "comm"))
	}))
	sockets, err := Scan()
	for _, s := range sockets {
		if _, ok := held[s.Inode]; ok {
			ports = append(ports, s.Address.Port())
		}
	}
	return ports, err
}
