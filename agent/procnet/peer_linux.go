package procnet

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy"
)

// Peer is the process that has connected to a unix socket. It is safe for concurrent use.
type Peer struct {
	// User ran it then.
	User uint32
	pid  int // 0: it is outside of our PID namespace
	// handle is the very process. Before Linux 6.5 there is none, and began must do.
	handle *os.File
	began  uint64
}

// PeerOf returns the other end of a connection that was just accepted. The caller closes it.
func PeerOf(conn syscall.Conn) (*Peer, error) {
	var p Peer
	err := control(conn, func(fd int) error {
		credentials, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
		if err != nil {
			return err
		}
		p.User, p.pid = credentials.Uid, int(credentials.Pid)
		handle, err := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_PEERPIDFD)
		if errors.Is(err, unix.ENOPROTOOPT) {
			p.began = Began(p.pid)
			return nil
		}
		if err == nil {
			p.handle = os.NewFile(uintptr(handle), "pidfd")
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("identify the caller: %w", err)
	}
	return &p, nil
}

func control(conn syscall.Conn, f func(fd int) error) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	var inner error
	err = raw.Control(func(fd uintptr) { inner = f(int(fd)) })
	return errors.Join(err, inner)
}

// Process returns what the peer is now, or ErrEnded. Of one outside of our PID namespace, only
// the user is known.
func (p *Peer) Process() (proxy.Process, error) {
	process := proxy.Process{User: p.User, PID: p.pid}
	if p.pid != 0 {
		process = describe(process)
	}
	// Afterwards: if it still lives, its ID was its own all the while.
	if !p.lives() {
		return proxy.Process{User: p.User}, ErrEnded
	}
	return process, nil
}

func (p *Peer) lives() bool {
	if p.handle == nil {
		// The ID could have changed hands before the connection was accepted. Comparing the
		// user keeps that from giving one user the identity of another.
		return p.pid == 0 || effectiveUser(p.pid) == strconv.FormatUint(uint64(p.User), 10) && p.began != 0 && Began(p.pid) == p.began
	}
	ended := 0
	err := control(p.handle, func(fd int) (err error) {
		for err = unix.EINTR; errors.Is(err, unix.EINTR); {
			ended, err = unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0) //nolint:gosec // a descriptor
		}
		return err
	})
	return err == nil && ended == 0
}

func effectiveUser(pid int) string {
	for line := range strings.Lines(read(pid, "status")) {
		if fields := strings.Fields(line); len(fields) > 2 && fields[0] == "Uid:" {
			return fields[2]
		}
	}
	return ""
}

// Close releases the handle of the process.
func (p *Peer) Close() {
	if p.handle != nil {
		_ = p.handle.Close() // nothing was written
	}
}
