package procnet

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// program returns the path of a process's program, or "" if that path is another file on
// the host: in a mount namespace of its own, a process can give any file any path. A
// program that was replaced while it runs still counts, if its owner and its file system
// are those of its successor.
func program(pid int) string {
	path, err := os.Readlink(Path(pid, "exe"))
	path, replaced := strings.CutSuffix(path, " (deleted)")
	var runs, there unix.Stat_t
	if err != nil || unix.Stat(Path(pid, "exe"), &runs) != nil || unix.Stat(path, &there) != nil {
		return ""
	}
	if runs.Dev == there.Dev && (runs.Ino == there.Ino || replaced && runs.Nlink == 0 && runs.Uid == there.Uid) {
		return path
	}
	return ""
}

// ownerOf finds a process with a descriptor of a socket's inode.
func ownerOf(inode string, pids []int) Holder {
	want := "socket:[" + inode + "]"
	if pids == nil {
		pids = processes()
	}
	for _, pid := range pids {
		dir := filepath.Join("/proc", strconv.Itoa(pid))
		fds, err := os.ReadDir(filepath.Join(dir, "fd"))
		if err != nil {
			continue // it ended, or is another user's
		}
		for _, fd := range fds {
			if target, err := os.Readlink(filepath.Join(dir, "fd", fd.Name())); err != nil || target != want {
				continue
			}
			name, err := os.ReadFile(filepath.Join(dir, "comm")) //nolint:gosec // a path of /proc
			if err != nil {
				name = []byte("?")
			}
			return Holder{PID: pid, Name: strings.TrimSpace(string(name))}
		}
	}
	return Holder{}
}

// scanTables returns the listening sockets of /proc/net/tcp and tcp6.
func scanTables() ([]Socket, error) { return readTables("/proc/net/tcp", tcpListen) }
