package system

import (
	"errors"
	"net"

	"golang.org/x/sys/unix"
)

// PeerOf returns the process at the other end of a Unix socket (SO_PEERCRED, unix(7)).
func PeerOf(c net.Conn) (Peer, error) {
	if simulated, ok := c.(CredentialConn); ok {
		return simulated.PeerCredentials(), nil
	}

	socket, ok := c.(*net.UnixConn)
	if !ok {
		return Peer{}, errors.New("not a Unix socket")
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return Peer{}, err
	}
	var peer *unix.Ucred
	closed := raw.Control(func(fd uintptr) { peer, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED) })
	if err = errors.Join(closed, err); err != nil {
		return Peer{}, err
	}
	return Peer{PID: int(peer.Pid), UID: peer.Uid, GID: peer.Gid}, nil
}
