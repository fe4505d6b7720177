package notify

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	// storedName is the name under which the manager stores our sockets. firstStored is the first descriptor that it passes.
	storedName  = "kept"
	firstStored = 3
)

// Keep asks the manager to store a socket for the next process. The unit must set FileDescriptorStoreMax.
func Keep(socket syscall.Conn) error {
	address := os.Getenv(socketVariable)
	if address == "" {
		return nil
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return fmt.Errorf("pass a socket to the service manager: %w", err)
	}
	sender, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("pass a socket to the service manager: %w", err)
	}
	closed := raw.Control(func(fd uintptr) {
		err = unix.Sendmsg(sender, []byte("FDSTORE=1\nFDNAME="+storedName), unix.UnixRights(int(fd)), &unix.SockaddrUnix{Name: address}, 0)
	})
	return errors.Join(closed, err, unix.Close(sender))
}

// Kept returns the sockets that the previous process passed to Keep, and removes them from the manager's store. Call it once,
// before starting any child process.
func Kept() (all []*os.File) {
	if os.Getenv("LISTEN_PID") != strconv.Itoa(os.Getpid()) {
		return nil
	}
	for i, name := range strings.Split(os.Getenv("LISTEN_FDNAMES"), ":") {
		if name == storedName {
			unix.CloseOnExec(firstStored + i)
			all = append(all, os.NewFile(uintptr(firstStored+i), name))
		}
	}
	_ = Send("FDSTOREREMOVE=1", "FDNAME="+storedName) // otherwise the manager holds them until the unit stops
	return all
}
