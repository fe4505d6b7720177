package procnet

import (
	"errors"
	"fmt"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
)

// Scan returns all listening sockets, or an error. It asks the kernel for listening sockets only
// (sock_diag(7)), which takes a fraction of a millisecond regardless of the number of connections. Reading
// the tables in /proc/net takes milliseconds even if they are empty, because the kernel walks its whole
// connection hash table. Scan falls back to them only where sock_diag is not allowed.
func Scan() ([]Socket, error) { return ScanPort(0) }

// ScanPort is like Scan, but may omit the sockets on other ports, unless port is 0.
func ScanPort(port uint16) ([]Socket, error) {
	all, err := scanDiag(port)
	if err == nil {
		return all, nil
	}
	all, perr := scanTables()
	if perr != nil {
		return nil, fmt.Errorf("list the listening sockets: %w", errors.Join(err, perr))
	}
	return all, nil
}

func scanDiag(port uint16) (all []Socket, err error) {
	err = sockdiag.DumpPort(unix.IPPROTO_TCP, sockdiag.Listening, port, func(s sockdiag.Socket) {
		all = append(all, Socket{Address: s.Local, Inode: strconv.FormatUint(uint64(s.Inode), 10), Mark: s.Mark})
	})

	return all, err
}
