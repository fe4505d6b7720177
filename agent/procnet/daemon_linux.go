package procnet

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
)

// DaemonAt returns the PID of the daemon that holds the TCP socket from one local address to another, or 0 if something else holds it.
// The daemon is a process with the given name that runs as one of users, and not in a container. Any process can choose its name,
// so pass only trusted users.
func DaemonAt(from, to netip.AddrPort, name string, users []uint32) (int, error) {
	socket, err := sockdiag.Lookup(from, to)
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return 0, fmt.Errorf("look up the connection's owner: %w", err)
	}

	// A closed socket has no inode, and reports user 0. If the socket is gone, the kernel returns the listener on its port.
	if socket.Inode == 0 || socket.State == sockdiag.Listening || !slices.Contains(users, socket.User) {
		return 0, nil
	}

	var candidates []int
	for _, pid := range processes() {
		if read(pid, "comm") == name && runsOnHost(pid) {
			candidates = append(candidates, pid)
		}
	}
	if len(candidates) == 0 { // ownerOf would search every process
		return 0, nil
	}

	return ownerOf(strconv.FormatUint(uint64(socket.Inode), 10), candidates).PID, nil
}

// runsOnHost reports whether a process runs one of the host's executables in this process's PID namespace. Root in a container doesn't.
func runsOnHost(pid int) bool {
	theirs, theirErr := os.Readlink(Path(pid, "ns/pid"))
	ours, ourErr := os.Readlink("/proc/self/ns/pid")

	return theirErr == nil && ourErr == nil && theirs == ours && program(pid) != ""
}

// HasVariable reports whether a process was started with a nonempty environment variable.
func HasVariable(pid int, name string) bool {
	for variable := range strings.SplitSeq(read(pid, "environ"), "\x00") {
		if value, ok := strings.CutPrefix(variable, name+"="); ok {
			return value != ""
		}
	}

	return false
}
